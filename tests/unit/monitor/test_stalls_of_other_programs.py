"""The monitor explains two common stalls in the logs of other torchft programs."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.incident_list import render_incidents
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.watcher import Watcher
from tests.support.stock_logs import quorum_message


def log_line(seconds: float, message: str, logger: str = "torchft::lighthouse") -> str:
    time = datetime(2026, 3, 2, 10) + timedelta(seconds=seconds)
    return f"{time.isoformat(timespec='milliseconds')} [INFO] [{logger}] - {message}\n"


def quorum_line(seconds: float, quorum_id: int, steps: dict[str, int]) -> str:
    return log_line(seconds, quorum_message(quorum_id, steps))


def below_min_replicas_line(seconds: float, waiting: int, alive: int) -> str:
    status = f"New quorum not ready, only have {waiting} participants, need min_replicas 2"
    return log_line(
        seconds, f"Quorum status: {status} [{waiting}/{waiting} participants healthy][{alive} heartbeating]"
    )


STARTUP_LOG = log_line(0, "Lighthouse listening on: http://login:29510")
TRAINING_LOG = "".join(quorum_line(5 * step, 1, {"ft_0:a": step, "ft_1:b": step}) for step in range(10))
QUORUM_REQUEST_LOG = log_line(50, "Received quorum request for replica ft_0:a")


def watch_logs(log: Path, text: str, *replica_logs: Path, final: bool = True) -> Watcher:
    log.write_text(text)
    with Watcher.for_log_files(log, replica_logs) as watcher:
        watcher.poll(final=final)
        return watcher


@pytest.mark.parametrize("final", [True, False])
@pytest.mark.parametrize(
    ("before", "states"), [("", []), (TRAINING_LOG, [GroupState.WAITING, GroupState.LOST])], ids=["never", "lost"]
)
def test_quorum_stalled_finding_explains_wait_for_min_replicas(
    tmp_path: Path, before: str, states: list[GroupState], final: bool
) -> None:
    watcher = watch_logs(
        tmp_path / "log", STARTUP_LOG + before + QUORUM_REQUEST_LOG + below_min_replicas_line(55, 1, 1), final=final
    )
    (finding,) = diagnose(watcher.snapshot())
    assert finding.kind == "quorum_stalled"
    assert "requires 2 replica groups (--min_replicas) and receives heartbeats from only 1" in finding.message
    assert [group.state for group in watcher.state.groups.values()] == states


@pytest.mark.parametrize(("waiting", "alive"), [(1, 2), (0, 0)], ids=["normal step", "all groups exited"])
def test_min_replicas_log_line_produces_no_finding_during_normal_step_or_after_all_groups_exit(
    tmp_path: Path, waiting: int, alive: int
) -> None:
    watcher = watch_logs(
        tmp_path / "log", STARTUP_LOG + TRAINING_LOG + QUORUM_REQUEST_LOG + below_min_replicas_line(50, waiting, alive)
    )
    assert diagnose(watcher.snapshot()) == []


def test_quorum_stalled_finding_clears_when_missing_group_joins(tmp_path: Path) -> None:
    watcher = watch_logs(
        tmp_path / "log",
        STARTUP_LOG + TRAINING_LOG + QUORUM_REQUEST_LOG + below_min_replicas_line(55, 1, 1),
        final=False,
    )
    with (tmp_path / "log").open("a") as log:
        log.write(quorum_line(90, 2, {"ft_0:a": 10, "ft_1:c": 0}) + quorum_line(95, 2, {"ft_0:a": 11, "ft_1:c": 11}))
    watcher.poll(final=True)
    assert diagnose(watcher.snapshot()) == []
    assert {group.state for group in watcher.state.groups.values()} == {GroupState.TRAINING}


SINGLE_GROUP_LOG = "".join(quorum_line(5 * step + 16, 2, {"ft_0:a": step}) for step in range(9, 20))
REJOIN_LOG = quorum_line(116, 3, {"ft_0:a": 20, "ft_1:c": 0})


@pytest.mark.parametrize("heal_seconds", [0, 900])
def test_slow_heal_counts_as_pause_of_other_groups(tmp_path: Path, heal_seconds: int) -> None:
    healed = "".join(quorum_line(5 * n + 16 + heal_seconds, 3, {"ft_0:a": n, "ft_1:c": n}) for n in range(21, 25))
    survivor = tmp_path / "survivor.log"
    with survivor.open("w") as log:
        for step in range(24):
            seconds = 5 * step + 4.9 + 16 * (step >= 9) + heal_seconds * (step >= 20)
            log.write(log_line(seconds, f"[ft_0:a/0 - step {step}] should_commit=True", "torchft.manager"))
    watcher = watch_logs(
        tmp_path / "log", STARTUP_LOG + TRAINING_LOG + SINGLE_GROUP_LOG + REJOIN_LOG + healed, survivor
    )
    (incident,) = watcher.state.incidents
    assert incident.others_paused_s == pytest.approx(21 - 5 + heal_seconds), "a normal step takes 5 s"
    text = render_incidents(watcher.snapshot(), 200, "")[0][-1].plain
    assert text.endswith("15 min 16 s, including 15 min 00 s while it healed" if heal_seconds else "paused 16.0 s")


def test_stall_finding_names_heal_in_progress_as_cause(tmp_path: Path) -> None:
    snapshot = watch_logs(tmp_path / "log", STARTUP_LOG + TRAINING_LOG + SINGLE_GROUP_LOG + REJOIN_LOG).snapshot()
    (finding,) = diagnose(replace(snapshot, now=snapshot.now + 600))
    assert "all groups are waiting for replica 1 to heal" in finding.message


@pytest.mark.parametrize("later_rise", [0, 5])
def test_summed_loss_of_stock_torchtitan_is_no_spike_when_a_group_rejoins(tmp_path: Path, later_rise: int) -> None:
    lighthouse, survivor = STARTUP_LOG, ""
    for step in range(200):
        quorum_id = 1 + (step >= 40) + (step >= 100)
        members = ["ft_0:a"] if quorum_id == 2 else ["ft_0:a", f"ft_1:{quorum_id}"]
        lighthouse += quorum_line(5 * step + 1, quorum_id, dict.fromkeys(members, step))
        loss = 6.0 * len(members) + later_rise * (step >= 180)
        survivor += log_line(5 * step + 5, f"[ft_0:a/0 - step {step}] should_commit=True", "torchft.manager")
        survivor += log_line(5 * step + 5, f"step: {step + 1}  loss: {loss:.4f}  grad_norm: 1.0  tps: 100", "root")
    (tmp_path / "survivor.log").write_text(survivor)
    findings = diagnose(watch_logs(tmp_path / "log", lighthouse, tmp_path / "survivor.log").snapshot())
    assert [finding.kind for finding in findings] == ["loss_jump"] * bool(later_rise)
