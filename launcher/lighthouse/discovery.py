"""Select the lighthouse for a run from those whose addresses are published in the outputs directory."""

from __future__ import annotations

import getpass
from collections.abc import Callable
from dataclasses import dataclass

from launcher.common.errors import LAUNCHER, KitError, QueryError, UsageError
from launcher.common.logs import ignore_errors
from launcher.lighthouse.client import (
    is_same_endpoint,
    query_group_count,
    query_name,
    status_problem,
    unreachable_message,
)
from launcher.lighthouse.registry import Address, LighthouseDir
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm

REQUESTED_URL_ADVICE = ". To use another lighthouse, unset TORCHFT_LIGHTHOUSE, and omit the `lighthouse` setting"
OTHER_OUTPUTS_PROBLEM = (
    "belongs to another outputs directory (to use it, set the same TFT_OUTPUTS and submit with `sbatch --export=ALL`)"
)


class NoLighthouseError(UsageError):
    """No usable lighthouse exists or is reachable yet, so a later retry may succeed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A lighthouse that a run might use."""

    folder: LighthouseDir
    address: Address
    """Where a user started the lighthouse. After a takeover, it responds elsewhere."""
    problem: str | None
    """Why the lighthouse does not respond, if it does not."""

    @property
    def is_own(self) -> bool:
        return self.address.user == getpass.getuser()


def rank_lighthouses(
    outputs: Outputs, requested_url: str = "", preferred_host: str = "", *, only_own: bool = False
) -> list[Candidate]:
    """Probe the reusable lighthouses, or those at ``requested_url``, and return them best first."""
    candidates = []
    for folder in map(LighthouseDir, sorted(outputs.lighthouses.glob("*/"))):
        with ignore_errors(QueryError):  # Another user's directory may be private.
            current = folder.address()
            started = folder.address_before_takeovers()
            if started is None or (only_own and started.user != getpass.getuser()):
                continue
            if requested_url:
                is_wanted = any(is_same_endpoint(each.url, requested_url) for each in (started, current) if each)
            else:
                is_wanted = not started.with_run
            if is_wanted:
                problem = folder.reachability_problem(current.url) if current else "it has stopped"
                candidates.append(Candidate(folder=folder, address=started, problem=problem))

    def preference(candidate: Candidate) -> tuple[bool, bool, bool]:
        is_on_preferred_host = candidate.address.host.partition(".")[0] == preferred_host.partition(".")[0]
        return not candidate.problem, candidate.is_own, is_on_preferred_host

    return sorted(candidates, key=preference, reverse=True)


def discover_lighthouse(
    outputs: Outputs, requested_url: str, echo: Callable[[str], None] = print, default_url: str = ""
) -> tuple[str, LighthouseDir]:
    """Select a reachable lighthouse for a run, and return its URL and directory.

    The lighthouse may belong to another user or be busy, because this function does not claim it.

    Args:
        requested_url: The URL that the user set. If empty, a published lighthouse is selected.
        echo: Receives a warning if no guardian can restart the run's replica groups.
        default_url: Where users normally start torchft's own lighthouse. It is used if no lighthouse is published and
            no other run uses it.

    Raises:
        NoLighthouseError: No lighthouse was found, or the selected one is unreachable.
    """
    advice = REQUESTED_URL_ADVICE if requested_url else ""
    for candidate in rank_lighthouses(outputs, requested_url):
        address = candidate.folder.address()
        if address is None:
            continue
        if candidate.problem:
            raise NoLighthouseError(unreachable_message(address.url, candidate.problem, outputs.root) + advice)
        if not candidate.is_own:
            echo(f"the lighthouse belongs to {address.user}; its guardian cannot restart other users' replica groups")
        return address.url, candidate.folder

    url = requested_url or default_url
    reason = _unusable_reason(url) if url and not requested_url else ""
    if reason or not url:
        raise NoLighthouseError(
            f"no lighthouse is published under {outputs.lighthouses}{reason}: run "
            f"`{LAUNCHER} lighthouse up --detach` on the login node, or set TORCHFT_LIGHTHOUSE"
        )
    folder = LighthouseDir.for_url(outputs, url)
    if problem := folder.reachability_problem(url):
        raise NoLighthouseError(unreachable_message(url, problem, outputs.root) + advice)
    if _requires_secret(url):
        raise NoLighthouseError(f"the lighthouse at {url} {OTHER_OUTPUTS_PROBLEM}{advice}")
    echo(
        f"using the lighthouse at {url} without a guardian, so nothing restarts a hung group. For a guardian, start "
        f"the lighthouse with `{LAUNCHER} lighthouse up` and the same outputs directory"
    )
    return url, folder


def _requires_secret(url: str) -> bool:
    """Return True for a lighthouse that the kit has started. Only such a lighthouse reports a name."""
    with ignore_errors(KitError):
        return bool(query_name(url))
    return False


def _unusable_reason(url: str) -> str:
    """Return why an unpublished lighthouse is unusable, as a message suffix, or ""."""
    if _requires_secret(url):
        return f", and the one at {url} {OTHER_OUTPUTS_PROBLEM}"
    try:
        has_groups = bool(query_group_count(url))
    except KitError as error:
        return f", and none responds at {url} ({error})"
    return f", and the one at {url} serves another run" if has_groups else ""


def find_idle_lighthouse(outputs: Outputs, slurm: Slurm) -> tuple[str, LighthouseDir] | None:
    """Return this user's best idle lighthouse, releasing its previous run's claim."""
    for candidate in rank_lighthouses(outputs, only_own=True):
        url, folder = candidate.address.url, candidate.folder
        is_up = not (candidate.problem or folder.is_hosted() or status_problem(url))
        if is_up and not folder.is_guarding_other_run() and folder.release_if_ended(slurm):
            return url, folder
    return None
