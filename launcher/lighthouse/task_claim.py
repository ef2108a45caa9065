"""Claim a lighthouse for an array that a plain sbatch has queued, possibly hours ago and on any login node.

The array's tasks try the candidates in the same order, and prefer one that another task has claimed.
"""

from __future__ import annotations

import shlex
import shutil
import time
from functools import cache
from pathlib import Path

from launcher.common.errors import LAUNCHER, KitError
from launcher.common.logs import logger
from launcher.common.project_paths import default_outputs
from launcher.config.settings import Settings
from launcher.lighthouse.client import format_url, unreachable_message
from launcher.lighthouse.discovery import Candidate, NoLighthouseError, discover_lighthouse, rank_lighthouses
from launcher.lighthouse.registry import LighthouseDir
from launcher.lighthouse.single_run import request_lighthouse
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm

#: Interval between searches for a lighthouse.
POLL_INTERVAL_SECONDS = 1.0
#: How long to watch for the heartbeat of an unreachable lighthouse, whose supervisor writes one every second.
HEARTBEAT_WAIT_SECONDS = 5.0


def claim_lighthouse(
    settings: Settings, array: int, method: str, submit_host: str, slurm: Slurm, shell_outputs: str = ""
) -> tuple[str, LighthouseDir]:
    """Claim a lighthouse for ``array``, and return its URL and directory.

    A lost lighthouse is claimed too, because the run's takeover then replaces it. If this user has no lighthouse, the
    task waits up to ``start_wait`` seconds for any, including torchft's own on ``submit_host``.

    Args:
        shell_outputs: The outputs directory of the submitting shell, in which `lighthouse up` may have run.

    Raises:
        NoLighthouseError: No lighthouse was usable in time.
        UsageError: The lighthouses serve other runs, and none can start another one.
    """
    outputs = Outputs(settings.outputs)
    roots = dict.fromkeys([outputs.root, Path(shell_outputs or outputs.root).absolute(), default_outputs().absolute()])
    default_url = format_url(submit_host, settings.lighthouse_port) if submit_host else ""
    deadline = time.monotonic() + settings.start_wait
    log_once = cache(logger.info)
    log_error_once = cache(logger.warning)
    while True:
        try:
            for root in roots:
                ranked = rank_lighthouses(Outputs(root), settings.lighthouse, submit_host, only_own=True)
                if candidates := list(filter(_is_usable, ranked)):
                    return _claim_or_request(candidates, outputs, array, method, slurm)
            url, folder = discover_lighthouse(outputs, settings.lighthouse, log_once, default_url)
        except NoLighthouseError as error:
            if time.monotonic() >= deadline:
                raise
            log_error_once(f"{error}. This replica group will wait {settings.start_wait} s for it")
            time.sleep(POLL_INTERVAL_SECONDS)
        else:
            folder.claim(array, method, slurm)
            return url, folder


def _is_usable(candidate: Candidate) -> bool:
    has_slurm_commands = shutil.which("squeue") is not None  # The guardian needs them, and a container may lack them.
    can_take_over = has_slurm_commands and candidate.folder.takeover_terms() is not None
    return not candidate.address.with_run and (can_take_over or not candidate.problem)


def _claim_or_request(
    candidates: list[Candidate], outputs: Outputs, array: int, method: str, slurm: Slurm
) -> tuple[str, LighthouseDir]:
    """Claim the first free candidate, or else request a separate lighthouse."""
    errors: list[KitError] = []
    occupied = []
    for candidate in sorted(candidates, key=lambda each: each.folder.current_claim().run != array):
        url, folder = candidate.address.url, candidate.folder
        # A firewall or a wrong address hides this lighthouse. No group would take over while its guardian is alive.
        if candidate.problem and _wait_for_heartbeat(folder):
            errors.append(NoLighthouseError(unreachable_message(url, candidate.problem, outputs.root)))
            continue
        if not candidate.problem and folder.takeover_terms() and folder.is_guarding_other_run(array):
            errors.append(NoLighthouseError(f"the lighthouse {url} serves another run"))
            occupied.append(candidate)
            continue
        try:
            _require_same_outputs(folder, outputs)
            folder.claim(array, method, slurm)
        except KitError as error:
            errors.append(error)
            occupied.append(candidate)
            continue
        if candidate.problem:
            logger.info(f"the lighthouse {url} is no longer running, so a replica group will take it over")
        return url, folder

    for candidate in occupied:
        if terms := candidate.folder.takeover_terms():  # With --no-act, nothing would stop another lighthouse.
            folder = LighthouseDir(outputs.lighthouses / outputs.run_for_array(array).name)
            folder.claim(array, method, slurm)
            return request_lighthouse(candidate, terms, outputs, folder), folder
    raise errors[0]


def _require_same_outputs(folder: LighthouseDir, outputs: Outputs) -> None:
    if folder.path.parent != outputs.lighthouses:
        raise NoLighthouseError(
            f"the lighthouse {folder.name} serves another outputs directory: run "
            f"`{LAUNCHER} lighthouse up --detach --outputs {shlex.quote(str(outputs.root))}` on the login node"
        )


def _wait_for_heartbeat(folder: LighthouseDir) -> bool:
    """Check that the supervisor still writes heartbeats, regardless of clock offsets."""
    if folder.address() is None:
        return False
    previous = folder.read_heartbeat()
    time.sleep(HEARTBEAT_WAIT_SECONDS)
    return folder.read_heartbeat() != previous
