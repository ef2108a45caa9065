"""Finds the lighthouse for a run, among those that are published."""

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
from launcher.run import Outputs
from launcher.slurm import Slurm


class NoLighthouseError(UsageError):
    """There is none yet, or it cannot be reached yet."""


def discover_lighthouse(
    outputs: Outputs, requested_url: str, echo: Callable[[str], None] = print, default_url: str = ""
) -> tuple[str, LighthouseDir]:
    """URL and folder of the lighthouse for a run.

    Args:
        named: URL that the user has set; empty: take the only lighthouse that is published.
        usual: URL at which people start torchft's own command; it is taken if none is published, and no other run uses
            it.

    Raises:
        NoLighthouseError: there is none, or it cannot be reached.
    """
    url, folder = (
        _find_by_url(outputs, requested_url, echo) if requested_url else _find_default(outputs, echo, default_url)
    )
    if problem := folder.reachability_problem(url):
        raise NoLighthouseError(unreachable_message(url, problem))
    return url, folder


def _find_by_url(outputs: Outputs, named: str, echo: Callable[[str], None]) -> tuple[str, LighthouseDir]:
    """The lighthouse at a URL, which may be published under another name of the same machine."""
    matches = [
        (folder, address.url)
        for folder, address in published_lighthouses(outputs)
        if is_same_endpoint(address.url, named)
    ]
    if matches:  # the address of a lighthouse that was killed is still published
        folder, url = next((each for each in matches if not each[0].reachability_problem(each[1])), matches[0])
        return url, folder
    echo(f"the lighthouse {named} is not published here: no guardian looks after the run")
    return named, LighthouseDir.for_url(outputs, named)


def _find_default(outputs: Outputs, echo: Callable[[str], None], usual: str) -> tuple[str, LighthouseDir]:
    """The only lighthouse that is published, and was not started for one run. One of this user is better than others.
    If none is published, the one at the usual address."""
    matches = [(folder, address) for folder, address in published_lighthouses(outputs) if not address.with_run]
    if len(matches) > 1:  # the address of a lighthouse that was killed is still published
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
        why = _unusable_reason(usual) if usual else ""
        if usual and not why:
            return _find_by_url(outputs, usual, echo)
        raise NoLighthouseError(
            f"no lighthouse is published under {outputs.lighthouses}{why}: run "
            f"`{LAUNCHER} lighthouse up --detach` on the login node, or set TORCHFT_LIGHTHOUSE"
        )

    folder, address = matches[0]
    if address.user != getpass.getuser():
        echo(f"the lighthouse is of {address.user}: its guardian cannot start lost replica groups of other users again")
    return address.url, folder


def _unusable_reason(url: str) -> str:
    """Why a run cannot use a lighthouse that somebody may have started by hand; empty if it can."""
    try:
        # One of this kit says its name. It was started in another folder, for the runs there.
        is_of_others = bool(query_group_count(url) or query_name(url))
    except KitError as error:
        return f", and none answers at {url} ({error})"
    return f", and the one at {url} serves another run" if is_of_others else ""


def find_idle_lighthouse(outputs: Outputs, slurm: Slurm) -> tuple[str, LighthouseDir] | None:
    """URL and folder of a lighthouse that this user has started, and that serves no run."""
    for folder, address in reusable_lighthouses(outputs):
        is_up = not (folder.reachability_problem(address.url) or status_problem(address.url))
        if is_up and folder.release_if_ended(slurm):
            return address.url, folder
    return None
