"""`launcher lighthouse status`: list the published lighthouses."""

from __future__ import annotations

from launcher.common.system import Echo
from launcher.lighthouse.client import status_problem
from launcher.lighthouse.registry import is_known_dead, published_lighthouses
from launcher.run.directory import Outputs


def prune_and_list(outputs: Outputs, echo: Echo) -> bool:
    """Withdraw the lighthouses that have exited, print the state of the others, and return True if one responds."""
    problems = []
    for folder, address in published_lighthouses(outputs):
        problem = folder.reachability_problem(address.url) or status_problem(address.url)
        if problem and is_known_dead(address):
            folder.withdraw(folder.latest_generation())
            echo(f"lighthouse {address.url} was removed from the list: its process {address.pid} has exited")
            continue
        problems.append(problem)
        run = folder.current_claim().run
        state = f"not responding: {problem}" if problem else "responding"
        serves = "serves no run yet" if run is None else f"claimed by run tft-{run}"
        echo(f"lighthouse {address.url} (pid {address.pid} on {address.host}, {address.user}): {state}; {serves}")

    if not problems:
        echo("no lighthouse is up")
    return "" in problems
