"""Lose members at each point of their use of the real NCCL library. `members.py` runs them."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

import pytest

from launcher.node.launch_spec import GPU_ENV_DEFAULTS, NO_WATCHDOG_ENV, TORCHFT_ENV_DEFAULTS
from launcher.node.transport_choice import ORDERED_LAUNCH_ENV
from tests.support.privileges import SOCKET_FILTERS
from tests.support.workspace import Workspace

if TYPE_CHECKING:
    from tests.cuda.members import Outcome

pytestmark = pytest.mark.timeout(1200)

MAX_BLOCKED_SECONDS = 10
#: NCCL does not close the sockets that it was setting up when an error occurred.
MAX_DESCRIPTORS_PER_FAULT = 5
#: If its bootstrap fails, NCCL does not free the communicator's abort flag.
MAX_PINNED_BYTES_PER_FAULT = 4
#: The first error loads symbols for its stack trace.
MAX_HOST_MIB = 32
#: This unmaps a freed communicator, so that any later use of it crashes.
UNMAP_ENV = {"MALLOC_MMAP_THRESHOLD_": str(1 << 20)}


def run_members(shell: Workspace, *arguments: str, module: str = "members") -> list[str]:
    """Return the result of each healthy member and fault, as JSON."""
    rank = shell.with_env(TORCHFT_ENV_DEFAULTS | GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV | ORDERED_LAUNCH_ENV | UNMAP_ENV)
    output = rank.sh("python", "-m", f"tests.cuda.{module}", *arguments, timeout=400)
    results = re.findall(r"(?m)^result: (.*)", output)
    print(*results, sep="\n")
    return results


def inject(shell: Workspace, point: str, *faults: str) -> list[Outcome]:
    outcomes: list[Outcome] = [json.loads(each) for each in run_members(shell, point, *faults)]
    assert len(outcomes) == 2 * len(faults)
    return outcomes


@pytest.mark.parametrize("point", ["rendezvous", "initialization", "first-send", "first-allreduce", "step", "heal"])
@pytest.mark.needs(SOCKET_FILTERS)
def test_lost_member_frees_the_others_without_a_fallback_or_a_leak(shell: Workspace, point: str) -> None:
    faults = "power:0", "power:2", "kill:0", "kill:2"
    outcomes = inject(shell, point, *faults)
    for outcome in outcomes:
        assert outcome["blocked_seconds"] < MAX_BLOCKED_SECONDS
        assert outcome["transport"] == "OVERLAP"

    for growth in (outcome["growth"] for outcome in outcomes[-2:]):
        assert growth["threads"] <= 0
        assert growth["gpu_bytes"] <= 0
        assert growth["pinned_bytes"] <= MAX_PINNED_BYTES_PER_FAULT * len(faults)
        assert growth["descriptors"] <= MAX_DESCRIPTORS_PER_FAULT * len(faults)
        assert growth["host_mib"] <= MAX_HOST_MIB


@pytest.mark.parametrize(("point", "transport"), [("step", "NCCL"), ("heal", "TCP")])
def test_broken_nccl_connections_cause_a_fallback(shell: Workspace, point: str, transport: str) -> None:
    for outcome in inject(shell, point, "link:2"):
        assert outcome["transport"] == transport
        assert "not initialized" not in outcome["error"] + outcome["fallback_reason"]


def test_heal_in_waves_delivers_exact_bytes_to_three_members(shell: Workspace) -> None:
    assert run_members(shell.with_env({"STUB_KEEPS_DATA": "1"}), "waves") == ["true"] * 4


def test_quantized_sums_open_no_connection_during_a_sync(shell: Workspace) -> None:
    assert run_members(shell, "gather") == ["0"] * 3


@pytest.mark.parametrize("point", ["first-allreduce", "late-allreduce"])
@pytest.mark.needs(SOCKET_FILTERS)
def test_script_survives_a_lost_member_and_waits_as_long_as_it_has_requested(shell: Workspace, point: str) -> None:
    (seconds_after_timeout,) = run_members(shell, point, module="script_members")
    assert float(seconds_after_timeout) < MAX_BLOCKED_SECONDS
