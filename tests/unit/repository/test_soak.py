"""The soak's schedule of failures, its checks and its cleanup."""

from __future__ import annotations

import argparse
from unittest.mock import MagicMock

import pytest

from benchmarks import soak
from benchmarks.support import arena
from benchmarks.support.disturbances import DISTURBANCES
from launcher.common.protocol.exit_causes import Cause
from launcher.run.directory import Outputs
from launcher.tracking.state.incidents import Evidence, EvidenceWeight, Incident


@pytest.mark.parametrize("seed", range(5))
def test_soak_schedule_of_thirty_failures_includes_every_kind(seed: int) -> None:
    options = argparse.Namespace(seed=seed, count=30, every=3.0, groups=3, kinds=soak.DEFAULT_KINDS)
    assert {kind for _, kind, _ in soak.schedule(options)} == set(soak.DEFAULT_KINDS)


@pytest.mark.parametrize(("cause", "has_passed"), [(Cause.UNFIT_NODE, True), (Cause.HANG, False)])
def test_soak_requires_very_slow_group_to_move_instead_of_restarting_as_hung(cause: Cause, has_passed: bool) -> None:
    incident = Incident(replica=1, opened_at=0.0, evidence=[Evidence(0.0, EvidenceWeight.DELIBERATE, cause, "")])
    problems = DISTURBANCES["very-slow-group"].problems([incident], restarted=["replica 1"])
    assert (not problems) is has_passed


@pytest.mark.parametrize(("last_hashes", "different"), [({"c"}, []), ({"c", "x"}, [2]), ({"c", "d", "x"}, [2])])
def test_soak_compares_last_step_only_once_all_ranks_have_recorded_it(last_hashes, different) -> None:
    actual = soak.without_partial_steps({1: {"a", "b"}, 2: last_hashes})
    assert soak.compare(actual, {1: {"a", "b"}, 2: {"c", "d"}})["steps_that_differ"] == different


def test_soak_removes_its_own_node_failures_and_keeps_those_of_other_runs(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(arena, "REPOSITORY", tmp_path)
    for name in ("Sandbox", "Watcher", "wait_for"):
        monkeypatch.setattr(arena, name, MagicMock())
    monkeypatch.setattr(arena.Arena, "sh", lambda *_, env: "7")
    outputs = Outputs(tmp_path / "outputs")
    outputs.nodes.mkdir(parents=True)
    earlier_record = outputs.run_for_array(6).node_failures
    earlier_record.touch()

    with arena.Arena().run(1, {}) as training:
        training.dir.node_failures.touch()

    assert list(outputs.nodes.iterdir()) == [earlier_record]


@pytest.mark.parametrize("has_passed", [True, False])
def test_only_a_failed_soak_keeps_its_logs(tmp_path, monkeypatch, has_passed) -> None:
    monkeypatch.setattr(arena, "REPOSITORY", tmp_path)
    for name in ("Sandbox", "Watcher", "wait_for"):
        monkeypatch.setattr(arena, name, MagicMock())
    monkeypatch.setattr(arena.Arena, "sh", lambda *_, env: "7")
    logs = tmp_path / "logs"
    with arena.Arena(logs=logs).run(1, {}) as training:
        ranks = training.dir.rank_log_dir(0, 1)
        ranks.mkdir(parents=True)
        for path in training.dir.events(0), ranks / "stacks.0.txt", training.dir.record:
            path.touch()

    with pytest.raises(SystemExit) as verdict:
        soak.exit_with_verdict(logs, has_passed=has_passed)

    assert (verdict.value.code == 0) is has_passed
    kept = sorted(path.name for path in tmp_path.rglob("*") if path.is_file())
    assert kept == ([] if has_passed else ["stacks.0.txt", "tft-7_0.events.jsonl"])
