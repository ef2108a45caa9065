"""Several replica groups decide together when to leave a transport, when to return, and which groups must move."""

from __future__ import annotations

import random
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from launcher.common.hardware import infiniband
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.transport import CRASH_LEVELS, MAX_BACKOFF_SECONDS, Fallbacks, Transport
from launcher.node.transport_choice import fallbacks_variable
from launcher.train.exchange.fallback_policy import FallbackPolicy

OVERLAP, NCCL, TCP = Transport
Outcome = Transport | BaseException


class Run:
    """Single-rank groups with skewed clocks, which negotiate in threads."""

    def __init__(self, groups: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1.8e9
        self.transport = OVERLAP
        self.lost_ports: set[int] = set()
        self._monkeypatch = monkeypatch
        self._node = threading.local()
        self._starts = 0
        monkeypatch.setattr(infiniband, "active_devices", self._active_devices)
        self.groups: dict[int, tuple[str, FallbackPolicy]] = {}
        for index in range(groups):
            self.start(index)

    def _active_devices(self) -> set[str]:
        return {"mlx5_0"} if getattr(self._node, "index", None) in self.lost_ports else {"mlx5_0", "mlx5_1"}

    @property
    def policies(self) -> Sequence[FallbackPolicy]:
        return [policy for _, policy in self.groups.values()]

    def start(self, index: int, history: Fallbacks | None = None) -> None:
        """Start or restart a group, with the ``history`` of its own crash if there is one."""
        self._starts += 1
        skew = 1.37 * index
        self._monkeypatch.setenv("TFT_FALLBACKS", fallbacks_variable(history or Fallbacks(), self.now))
        self.groups[index] = str(self._starts), FallbackPolicy(TCP, RankSettings.from_env(), lambda: self.now + skew)

    def negotiate(self) -> list[Outcome]:
        barrier = threading.Barrier(len(self.groups), timeout=30)
        messages: list[Sequence[int]] = []
        member_ids = frozenset(name for name, _ in self.groups.values())

        def global_max(*values: int) -> list[int]:
            messages.append(values)
            barrier.wait()
            return [int(max(column)) for column in zip(*messages, strict=True)]

        def take_part(index: int) -> Outcome:
            self._node.index = index
            try:
                return self.groups[index][1].agree(OVERLAP, self.transport, member_ids, index, global_max)
            except (RankExit, RuntimeError) as error:
                return error

        with ThreadPoolExecutor(len(self.groups)) as pool:
            outcomes = list(pool.map(take_part, self.groups))
        if isinstance(outcomes[0], Transport):
            self.transport = outcomes[0]
        return outcomes

    def fail_step(self) -> list[Outcome]:
        for policy in self.policies:
            policy.record_failure(self.transport)
        return self.negotiate()


@pytest.mark.parametrize("seed", range(20))
def test_transport_fallback_keeps_invariants_in_random_histories(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    choices = random.Random(seed)
    run = Run(3, monkeypatch)
    for _ in range(40):
        index = choices.randrange(3)
        action = choices.choices(["wait", "fail", "crash", "replace", "corrupt"], [8, 8, 2, 3, 2])[0]
        policy = run.policies[index]
        if action == "wait":
            run.now += choices.choice([1, 298.5, 300, 3000, 50_000])
        elif action == "fail":
            policy.record_failure(run.transport)
        elif action == "replace":
            run.start(index)
        elif action == "crash" and run.transport is not TCP:
            run.start(index, policy.history.after_failure(run.transport, run.now, CRASH_LEVELS))
        elif action == "corrupt" and run.transport is not TCP:
            corrupt = run.transport
            policy.record_corruption(corrupt)
            assert min(run.negotiate()) > corrupt

        assert set(run.negotiate()) == {run.transport}, "all groups choose the same transport"

    run.now += MAX_BACKOFF_SECONDS + 10
    assert set(run.negotiate()) == {OVERLAP}, "no fallback is permanent"


def test_always_failing_transport_is_tried_only_10_to_16_times_in_a_week(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(2, monkeypatch)
    failures = 0
    for _ in range(7 * 24 * 6):  # A week, in ticks of ten minutes.
        run.now += 600
        if run.policies[0].choose(OVERLAP) is OVERLAP:
            run.negotiate()
        if run.transport is OVERLAP:
            failures += 1
            assert run.fail_step() == [NCCL, NCCL]
    assert 10 <= failures <= 16


def test_run_stays_on_fallback_transport_for_30_minutes_after_crashed_group_rejoins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Run(3, monkeypatch)
    run.negotiate()
    run.start(1, Fallbacks().after_failure(OVERLAP, run.now, CRASH_LEVELS))
    assert run.negotiate() == [NCCL] * 3
    run.now += 30 * 60
    assert run.negotiate() == [NCCL] * 3


@pytest.mark.parametrize(("loses_member", "expected"), [(False, TCP), (True, OVERLAP)])
def test_failed_heal_ends_nccl_unless_a_lost_member_explains_it(monkeypatch, loses_member, expected):
    run = Run(3, monkeypatch)
    run.negotiate()
    run.policies[0].record_failed_heal()
    if loses_member:
        del run.groups[2]
    assert set(run.negotiate()) == {expected}


def test_group_that_lost_infiniband_port_exits_as_unhealthy_node_without_transport_fallback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Run(2, monkeypatch)
    run.negotiate()
    run.lost_ports = {1}
    assert run.negotiate() == [OVERLAP, OVERLAP], "a port that NCCL does not need is no reason to move"

    survivor, moved = run.fail_step()
    assert isinstance(survivor, RuntimeError)
    assert isinstance(moved, RankExit)
    assert (moved.exit_info.cause, moved.exit_info.error) == (Cause.UNFIT_NODE, "InfiniBand link lost on mlx5_1")
    assert str(moved) == "unfit node: InfiniBand link lost on mlx5_1"

    run.lost_ports = set()
    run.start(1)
    assert run.negotiate() == [OVERLAP, OVERLAP]


@pytest.mark.parametrize("lost_ports", [{0, 1}, {0, 1, 2}])
def test_transport_falls_back_to_tcp_if_most_groups_lost_infiniband_port(
    monkeypatch: pytest.MonkeyPatch, lost_ports: set[int]
) -> None:
    """A switch has failed. If all groups left, the run would lose the steps since its latest checkpoint."""
    run = Run(3, monkeypatch)
    run.negotiate()
    run.lost_ports = lost_ports
    assert [run.fail_step()[0] for _ in range(3)] == [NCCL, NCCL, TCP]


def test_active_infiniband_devices_include_roce_and_skip_down_or_unreadable_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(infiniband, "SYSFS_DIR", tmp_path)
    states = {"ib": ("4: ACTIVE", "InfiniBand"), "roce": ("4: ACTIVE", "Ethernet"), "down": ("1: DOWN", "InfiniBand")}
    for device, (state, link_layer) in states.items():
        (port := tmp_path / device / "ports" / "1").mkdir(parents=True)
        (port / "state").write_text(state)
        (port / "link_layer").write_text(link_layer)
    (tmp_path / "empty" / "ports" / "1").mkdir(parents=True)
    assert infiniband.active_devices() == {"ib", "roce"}
