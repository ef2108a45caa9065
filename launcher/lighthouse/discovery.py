"""Select the lighthouse for a run from those whose addresses are published in the outputs directory."""

from __future__ import annotations

import getpass
from collections.abc import Callable

from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.lighthouse.client import (
    is_same_endpoint,
    query_group_count,
    query_name,
    status_problem,
    unreachable_message,
)
from launcher.lighthouse.registry import LighthouseDir, published_lighthouses, reusable_lighthouses
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm


class NoLighthouseError(UsageError):
    """No usable lighthouse exists or is reachable yet, so a later retry may succeed."""


def discover_lighthouse(
    outputs: Outputs, requested_url: str, echo: Callable[[str], None] = print, default_url: str = ""
) -> tuple[str, LighthouseDir]:
    """Select the lighthouse for a run, check that it is reachable, and return its URL and directory.

    The lighthouse may belong to another user or be busy, because this function does not claim it.

    Args:
        requested_url: The URL that the user set. If empty, a published lighthouse is selected.
        echo: Receives a warning if no guardian can restart the run's replica groups.
        default_url: Where users normally start torchft's own lighthouse. It is used if no lighthouse is published and
            no other run uses it.

    Raises:
        NoLighthouseError: No lighthouse was found, or the selected one is unreachable.
        UsageError: Several published lighthouses are equally suitable.
    """
    url, folder = (
        _find_by_url(outputs, requested_url, echo) if requested_url else _find_default(outputs, echo, default_url)
    )
    if problem := folder.reachability_problem(url):
        raise NoLighthouseError(unreachable_message(url, problem))
    return url, folder


def _find_by_url(outputs: Outputs, requested_url: str, echo: Callable[[str], None]) -> tuple[str, LighthouseDir]:
    """Return the URL and directory of the published lighthouse at ``requested_url``, or warn and use the URL as is.

    The lighthouse may be published under another hostname of the same machine. If several match, the first one that
    responds to a probe is preferred.
    """
    matches = [
        (folder, address.url)
        for folder, address in published_lighthouses(outputs)
        if is_same_endpoint(address.url, requested_url)
    ]
    if matches:  # Prefer a reachable match, because a killed lighthouse leaves its address published.
        folder, url = next((match for match in matches if not match[0].reachability_problem(match[1])), matches[0])
        return url, folder
    echo(f"the lighthouse {requested_url} is not published here, so the run has no guardian")
    return requested_url, LighthouseDir.for_url(outputs, requested_url)


def _find_default(outputs: Outputs, echo: Callable[[str], None], default_url: str) -> tuple[str, LighthouseDir]:
    """Return the URL and directory of the best published lighthouse, or of an idle one at ``default_url``.

    ``default_url`` is tried only if there is no published candidate. Lighthouses that were started for a single run are
    ignored. Among several candidates, reachable ones are preferred, then those of the current user. Selecting another
    user's lighthouse prints a warning. Raises UsageError if a tie remains, and NoLighthouseError if nothing is usable.
    """
    matches = [(folder, address) for folder, address in published_lighthouses(outputs) if not address.with_run]
    if len(matches) > 1:  # A killed lighthouse leaves its address published.
        matches = [
            (folder, address) for folder, address in matches if not folder.reachability_problem(address.url)
        ] or matches
    if len(matches) > 1:
        matches = [(folder, address) for folder, address in matches if address.user == getpass.getuser()] or matches

    if len(matches) > 1:
        raise UsageError(
            f"several lighthouses are published ({', '.join(address.url for _, address in matches)}): set "
            "TORCHFT_LIGHTHOUSE to the one to use"
        )
    if not matches:
        reason = _unusable_reason(default_url) if default_url else ""
        if default_url and not reason:
            return _find_by_url(outputs, default_url, echo)
        raise NoLighthouseError(
            f"no lighthouse is published under {outputs.lighthouses}{reason}: run "
            f"`{LAUNCHER} lighthouse up --detach` on the login node, or set TORCHFT_LIGHTHOUSE"
        )

    folder, address = matches[0]
    if address.user != getpass.getuser():
        echo(f"the lighthouse belongs to {address.user}; its guardian cannot restart other users' replica groups")
    return address.url, folder


def _unusable_reason(url: str) -> str:
    """Return why the unpublished lighthouse at ``url`` cannot be used, as a message suffix, or "" if it can.

    It is unusable if it is unreachable, already has replica groups, or was started by the launcher.
    """
    try:
        # A lighthouse with a name was started by the launcher for runs in another outputs directory.
        is_in_use = bool(query_group_count(url) or query_name(url))
    except KitError as error:
        return f", and none responds at {url} ({error})"
    return f", and the one at {url} serves another run" if is_in_use else ""


def find_idle_lighthouse(outputs: Outputs, slurm: Slurm) -> tuple[str, LighthouseDir] | None:
    """Return the URL and directory of an idle lighthouse that this user can reuse, or None if there is none.

    Selects this user's first lighthouse that responds, has no active run, and was not started for a single run. The
    claim of its previous run is released, but no new claim is made.
    """
    for folder, address in reusable_lighthouses(outputs):
        is_up = not (folder.reachability_problem(address.url) or status_problem(address.url))
        if is_up and folder.release_if_ended(slurm):
            return address.url, folder
    return None
