"""Claim a lighthouse for an array that a plain sbatch has queued, possibly hours ago and on any login node.

The array's tasks try the candidates in the same order, and prefer one that another task has claimed.
"""

from __future__ import annotations

import getpass
import shutil
import time
from dataclasses import dataclass
from functools import cache

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError, QueryError
from launcher.common.logs import logger
from launcher.config.settings import Settings
from launcher.lighthouse.client import format_url, is_same_endpoint, unreachable_message
from launcher.lighthouse.discovery import NoLighthouseError, discover_lighthouse
from launcher.lighthouse.registry import Address, LighthouseDir
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm

#: Interval between searches for a lighthouse.
POLL_INTERVAL_SECONDS = 1.0
#: How long to watch for the heartbeat of an unreachable lighthouse, whose supervisor writes one every second.
HEARTBEAT_WAIT_SECONDS = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A lighthouse of this user that responds, or that a replica group may take over."""

    folder: LighthouseDir
    address: Address
    problem: str | None
    """Why the lighthouse does not respond, if it does not."""


def claim_lighthouse(
    settings: Settings, array: int, method: str, submit_host: str, slurm: Slurm
) -> tuple[str, LighthouseDir]:
    """Claim a lighthouse for ``array``, and return its URL and directory.

    A lost lighthouse is claimed too, because the run's takeover then replaces it. If this user has no lighthouse, the
    task waits up to ``start_wait`` seconds for any, including torchft's own on ``submit_host``.

    Raises:
        NoLighthouseError: No lighthouse was usable in time.
        UsageError: The lighthouses serve other runs.
    """
    outputs = Outputs(settings.outputs)
    default_url = format_url(submit_host, settings.lighthouse_port) if submit_host else ""
    deadline = time.monotonic() + settings.start_wait
    log_once = cache(logger.info)
    log_error_once = cache(logger.warning)
    while True:
        try:
            if candidates := _find_candidates(outputs, settings.lighthouse):
                candidates.sort(key=lambda candidate: _preference(candidate, array, submit_host), reverse=True)
                return _claim_first_usable(candidates, array, method, slurm)
            url, folder = discover_lighthouse(outputs, settings.lighthouse, log_once, default_url)
        except NoLighthouseError as error:
            if time.monotonic() >= deadline:
                raise
            log_error_once(f"{error}. This replica group will wait {settings.start_wait} s for it")
            time.sleep(POLL_INTERVAL_SECONDS)
        else:
            folder.claim(array, method, slurm)
            return url, folder


def _find_candidates(outputs: Outputs, requested_url: str) -> list[Candidate]:
    candidates = []
    for path in sorted(outputs.lighthouses.glob("*/")):
        with absorb(f"read the lighthouse {path.name}", QueryError):
            if candidate := _probe(LighthouseDir(path), requested_url):
                candidates.append(candidate)
    return candidates


def _probe(folder: LighthouseDir, requested_url: str) -> Candidate | None:
    """Return the lighthouse in ``folder`` as a candidate, or None if this array may not use it."""
    started = folder.address_before_takeovers()
    if started is None or started.user != getpass.getuser() or started.with_run:
        return None
    if requested_url and not is_same_endpoint(started.url, requested_url):
        return None

    _, problem = folder.locate(started.url)
    has_slurm_commands = shutil.which("squeue") is not None  # The guardian needs them, and a container may lack them.
    can_take_over = has_slurm_commands and folder.takeover_terms() is not None
    if problem and not can_take_over:
        return None
    return Candidate(folder=folder, address=started, problem=problem)


def _preference(candidate: Candidate, array: int, submit_host: str) -> tuple[bool, bool, bool]:
    is_claimed = candidate.folder.current_claim().run == array
    responds = not candidate.problem
    is_on_submit_host = candidate.address.host.partition(".")[0] == submit_host.partition(".")[0]
    return is_claimed, responds, is_on_submit_host


def _claim_first_usable(
    candidates: list[Candidate], array: int, method: str, slurm: Slurm
) -> tuple[str, LighthouseDir]:
    """Claim the first candidate that serves no other run, or raise the error of the first one."""
    errors: list[KitError] = []
    for candidate in candidates:
        url = candidate.address.url
        # A firewall or a wrong address hides this lighthouse. No group would take over while its guardian is alive.
        if candidate.problem and _wait_for_heartbeat(candidate.folder):
            errors.append(NoLighthouseError(unreachable_message(url, candidate.problem)))
            continue
        try:
            candidate.folder.claim(array, method, slurm)
        except KitError as error:
            errors.append(error)
            continue
        if candidate.problem:
            logger.info(f"the lighthouse {url} is no longer running, so a replica group will take it over")
        return url, candidate.folder
    raise errors[0]


def _wait_for_heartbeat(folder: LighthouseDir) -> bool:
    """Return True if the lighthouse's supervisor still writes heartbeats. Clock offsets do not matter."""
    if folder.address() is None:
        return False
    previous = folder.read_heartbeat()
    time.sleep(HEARTBEAT_WAIT_SECONDS)
    return folder.read_heartbeat() != previous
