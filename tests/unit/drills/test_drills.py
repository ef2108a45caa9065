"""Tests of judging drills on recorded failures, and of injecting and reverting faults."""

from __future__ import annotations

import contextlib
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.common.events import read_events
from launcher.drills import drills
from launcher.drills.drills import DrillProgress
from launcher.drills.faults import FAULTS, DrillTarget, adapt_to_plain_command
from launcher.lighthouse.registry import Address, LighthouseDir, TakeoverTerms
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import Job
from launcher.tracking.state.run_state import RunState
from launcher.tracking.watcher import Watcher
from launcher.train.runtime.injected_faults import END_SLOWDOWNS
from tests.support.events import add_commits, add_event, add_quorum, apply_all, training_state, with_manifest
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep
from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import unpack_recording


@pytest.mark.parametrize(
    ("recording", "kind", "times"),
    [
        ("three-replicas", "node-down", [2.5, 2.7, 15.7, 15.8]),
        ("kill-replica", "kill-rank", [1.2, 1.4, 13.1, 13.2]),
        ("hang", "hang", [32.2, 32.5, 44.6, 44.7]),
        ("out-of-memory", "out-of-memory", [1.1, 1.2, 23.1, 23.3]),
        ("lighthouse-killed", "lighthouse", [0.5, 1.1]),
    ],
)
def test_drill_passes_on_recorded_recovery(recording: str, kind: str, times: list[float]) -> None:
    replica = None if kind == "lighthouse" else 1
    progress = DrillProgress(fault=FAULTS[kind], replica=replica, t=0.0)
    logs = sorted(unpack_recording(recording).glob("tft-*"))

    with Watcher.for_log_files(unpack_recording(recording) / "lighthouse.log", logs) as watcher:
        watcher.on_event = lambda state, event: drills.record_stages(progress, state)
        watcher.poll(final=True)
        (incident,) = watcher.state.incidents
        assert drills.find_problems(progress, watcher.state, 0.0) == []

    assert [round(t - incident.first_symptom_at, 1) for t in progress.stage_seconds.values()] == times
    assert list(progress.stage_seconds) == list(FAULTS[kind].stage_timeouts)
    assert drills.format_verdict(progress)[0] == "verdict: PASSED"


def test_drill_reports_unreached_stage_wrong_cause_and_loss_of_another_group() -> None:
    state = training_state(3)
    progress = DrillProgress(fault=FAULTS["hang"], replica=1, t=110.0)
    add_event(state, 110.5, "exit", 1, code=1, reason="rank 0 was killed by SIGKILL")
    drills.record_stages(progress, state)
    assert not progress.stage_seconds, "the other groups have not noticed the failure yet"

    add_quorum(state, 112.0, 0, step=20)
    add_commits(state, 112.5, 20, 0)
    drills.record_stages(progress, state)
    assert progress.stage_seconds == {"failure noticed": 2.0, "training goes on": 2.5}

    missing, cause, other = drills.find_problems(progress, state, 700.0)
    assert "commits again, weights equal" in missing
    assert "SIGKILL" in cause
    assert other.startswith("replica 2 was also lost")


@pytest.mark.parametrize(("kind", "passes"), [("leave-out", True), ("hang-in-data", False)])
def test_only_the_drill_that_skips_a_collective_may_end_in_a_crash_without_a_blamed_rank(kind, passes) -> None:
    state = training_state(2)
    progress = DrillProgress(fault=FAULTS[kind], replica=1, rank=1, t=110.0)
    add_event(state, 110.5, "exit", 1, code=1, reason="rank 0 was killed by SIGABRT")
    progress.stage_seconds = dict(FAULTS[kind].stage_timeouts)
    assert (drills.find_problems(progress, state, 700.0) == []) is passes


def test_drill_skips_weight_check_if_script_reports_no_weights() -> None:
    progress = DrillProgress(fault=FAULTS["kill-rank"], replica=1, t=0.0, reports_weights=False)
    assert list(progress.pending_stages()) == list(FAULTS["kill-rank"].stage_timeouts)[:-1]


@pytest.mark.parametrize(("step", "problems"), [(15, 0), (0, 1)])
def test_plain_command_drill_fails_if_command_restarts_from_scratch_instead_of_a_checkpoint(
    step: int, problems: int
) -> None:
    kind = adapt_to_plain_command(FAULTS["kill-rank"])
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    add_event(state, 90.0, "launch", 0, attempt=1, host="w0", nodes=["w0"])
    add_commits(state, 100.0, 20, 0)
    progress = DrillProgress(fault=kind, replica=0, t=110.0)

    add_event(state, 110.5, "exit", 0, attempt=1, code=1, reason="rank 0 was killed by SIGKILL", cause="CRASH")
    add_event(state, 111.0, "launch", 0, attempt=2, host="w0", nodes=["w0"])
    drills.record_stages(progress, state)
    assert list(progress.pending_stages()) == ["trains again"]
    add_commits(state, 120.0, step, 0)
    drills.record_stages(progress, state)
    assert progress.stage_seconds == {"failure noticed": 0.5, "trains again": 10.0}
    reported_problems = drills.find_problems(progress, state, 121.0)
    assert len(reported_problems) == problems
    assert all(
        "restarted from scratch: the script had not saved a checkpoint yet" in problem for problem in reported_problems
    )


def test_plain_command_hang_drill_counts_the_exit_event_as_detection_of_the_failure() -> None:
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    add_event(state, 90.0, "launch", 0, attempt=1, host="w0", nodes=["w0"])
    add_commits(state, 109.9, 20, 0)
    progress = DrillProgress(fault=adapt_to_plain_command(FAULTS["hang"]), replica=0, t=110.0)

    add_event(
        state, 138.0, "exit", 0, attempt=1, code=1, reason="hung: rank 0 did not enter all_gather 7", cause="HANG"
    )
    drills.record_stages(progress, state)
    assert progress.stage_seconds == {"failure noticed": 28.0}


def test_plain_command_gets_longer_to_detect_a_hang_than_a_crash_and_has_no_lighthouse_drill() -> None:
    kind = adapt_to_plain_command(FAULTS["kill-rank"])
    limits = adapt_to_plain_command(FAULTS["hang"]).stage_timeouts
    assert limits["failure noticed"] > kind.stage_timeouts["failure noticed"], (
        "a hang takes longer to detect than a crash"
    )
    with pytest.raises(UsageError, match=r"choose one of node-down, kill-rank, .*"):
        adapt_to_plain_command(FAULTS["lighthouse"])


def test_slow_rank_drill_is_rejected_for_a_custom_script_on_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = with_manifest(RunState(1), script="train.py", hardware={"device": "cuda"}).manifest
    monkeypatch.setattr(RunDir, "manifest", lambda run: manifest)
    with pytest.raises(UsageError, match="cannot identify slow ranks"):
        drills.drill_command("slow", RunDir(tmp_path), None, print, yes=True, timeout_factor=1.0)


# -- Injecting and reverting -----------------------------------------------------------------


class FakeWatcher:
    """A watcher for a run whose state does not change."""

    def __init__(self, state: RunState) -> None:
        self.state = state
        self.blind: dict[str, str] = {}
        self.live_tasks = 2

    def poll(self, *, final: bool = False) -> list[Any]:
        return []


@pytest.fixture
def commands(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    """Fake Slurm commands for a run with two running groups."""
    start = '{"t":1.0,"kind":"start","replica":1,"rank":0,"pid":%d}\n'
    run.events(1).write_text(start % 4_000_001 + start % 4_000_002)
    monkeypatch.setattr("launcher.common.system.run", lambda argv, timeout=None: fake_run(argv))
    (run.path / "net").mkdir()  # as in a sandbox with a network
    monkeypatch.setenv("SLURM_CONF", str(run.path / "slurm.conf"))
    fake_run.on("squeue", out="50|50|0|RUNNING|w0|N/A|(null)|main|None\n51|50|1|RUNNING|w1|N/A|(null)|main|None\n")
    return fake_run


def target_of(run: RunDir, commands: FakeRun, replica: int | None = None) -> DrillTarget:
    return drills.select_target(run, training_state(), Slurm(commands), replica)


def test_describe_drill_prints_the_exact_commands(run: RunDir, commands: FakeRun) -> None:
    target = target_of(run, commands)
    printed_commands = [
        text.strip()
        for kind in ("node-down", "kill-rank", "hang", "out-of-memory", "network-cut")
        for text in drills.describe_drill(FAULTS[kind], target, 1.0)
        if text.startswith("  $ ")
    ]

    srun = "$ srun --jobid=51 --nodelist=w1 --nodes=1 --ntasks=1 --overlap --quiet kill"
    assert printed_commands == [
        "$ scontrol update NodeName=w1 State=DOWN Reason=drill",
        "$ scontrol update NodeName=w1 State=RESUME",
        f"{srun} -KILL 4000002",
        f"{srun} -44 4000002",
        f"{srun} -45 4000002",
        f"$ nsenter --net={run.path}/net/switch ip link set dev w1 down",
        f"$ nsenter --net={run.path}/net/switch ip link set dev w1 up",
    ]


def test_description_of_a_confirmed_drill_omits_the_command_that_is_printed_when_it_runs(
    run: RunDir, commands: FakeRun
) -> None:
    lines = drills.describe_drill(FAULTS["kill-rank"], target_of(run, commands), 1.0, with_commands=False)
    assert not any("$ " in line for line in lines)


def test_drill_signals_rank_of_local_run_without_srun(run: RunDir, commands: FakeRun) -> None:
    run.local_lock.touch()
    job = Job(job_id=50, array_job_id=50, task=1, state="RUNNING", node="vm", reason="")
    rank = drills.find_target_rank(run, job, 1, ["vm"], 0, first=True)
    assert rank.signal_command("KILL") == ("kill", "-KILL", "4000002")


def test_drill_rejects_unknown_group_single_group_or_stopped_lighthouse(run: RunDir, commands: FakeRun) -> None:
    with pytest.raises(UsageError, match="groups 0 to 1"):
        target_of(run, commands, 2)
    with pytest.raises(UsageError, match="no second replica group"):
        drills.select_target(run, training_state(1), Slurm(commands), None)
    with pytest.raises(UsageError, match="the lighthouse of tft-50 is not running"):
        drills.describe_drill(FAULTS["lighthouse"], target_of(run, commands), 1.0)


def test_waiting_for_training_before_a_drill_times_out_and_names_the_starting_or_lost_group() -> None:
    watcher: Any = FakeWatcher(training_state())
    drills.await_training(watcher, pytest.fail)

    watcher.state.get_or_add_group(0).latest_attempt.has_trained = False
    with pytest.raises(UsageError, match="replica 0 has not finished a step yet"):
        drills.await_training(watcher, print, seconds=0)

    add_event(watcher.state, 110.5, "exit", 1, code=1, reason="rank 0 was killed by SIGKILL")
    with pytest.raises(UsageError, match="replica 1 is lost"):
        drills.await_training(watcher, print, seconds=0)


def test_drill_rejects_ended_run() -> None:
    watcher: Any = FakeWatcher(training_state())
    watcher.live_tasks = 0
    with pytest.raises(UsageError, match="the run has ended"):
        drills.await_training(watcher, pytest.fail)


@pytest.fixture
def take_node_down(run: RunDir, commands: FakeRun) -> Callable[..., DrillProgress]:
    """Return a function that runs the node-down drill on node w1."""
    commands.on("scontrol")
    watcher: Any = FakeWatcher(training_state())
    return partial(drills.run_drill, FAULTS["node-down"], target_of(run, commands), watcher, Slurm(commands), print)


def node_updates(commands: FakeRun) -> list[str]:
    """Return the last argument of each scontrol call."""
    return [call[-1] for call in commands.calls if call[0] == "scontrol"]


def test_node_down_drill_resumes_node_if_the_run_does_not_recover(
    take_node_down: Callable[..., DrillProgress], commands: FakeRun
) -> None:
    progress = take_node_down(timeout_factor=0.0)
    assert [problem.partition(":")[0] for problem in progress.problems] == ["not reached after 0 s"]
    assert node_updates(commands) == ["Reason=drill", "State=RESUME"]


@pytest.mark.parametrize(
    ("name", "srun_exit_code", "is_lost"), [("kill-rank", 0, True), ("kill-rank", 1, False), ("slow-disk", 0, False)]
)
def test_incident_is_marked_as_drill_only_after_successful_injection_of_fault_that_loses_a_group(
    run: RunDir, commands: FakeRun, name: str, srun_exit_code: int, is_lost: bool
) -> None:
    commands.on("srun", code=srun_exit_code)
    progress = DrillProgress(fault=FAULTS[name], replica=1, t=time.time())
    with contextlib.suppress(UsageError):
        drills.inject_fault(progress, target_of(run, commands), print)

    state = training_state()
    for path in sorted(run.path.glob("command.*.jsonl")):
        apply_all(state, read_events(path.read_bytes()))
    add_event(state, time.time(), "exit", 1, attempt=1, code=1, reason="CUDA error")
    assert state.incidents[0].is_drill is is_lost


@pytest.mark.parametrize(
    ("host", "is_hosted", "is_problem"),
    [("w1", True, False), ("w1.cluster", True, False), ("w0", True, True), ("w1", False, True)],
)
def test_drill_expects_to_lose_the_lighthouse_only_with_the_group_that_hosts_it(
    run, commands, host, is_hosted, is_problem
) -> None:
    address = Address(url="http://127.0.0.1:1", host=host, pid=1, identity="", user="me")
    terms = TakeoverTerms(user="me", heartbeat_ms=1500, is_hosted=is_hosted)
    LighthouseDir.for_run(run, run.manifest()).publish(address, "name", terms=terms)
    commands.on("scontrol")
    watcher = FakeWatcher(training_state())
    progress = drills.run_drill(FAULTS["node-down"], target_of(run, commands), watcher, Slurm(commands), print, 0.0)

    add_event(watcher.state, 150.0, "listening", last=150.0)
    problems = drills.find_problems(progress, watcher.state, 160.0)
    assert ("the lighthouse was also lost: lighthouse lost" in problems) is is_problem


def test_node_down_drill_resumes_node_if_taking_it_down_fails(
    take_node_down: Callable[..., DrillProgress], commands: FakeRun
) -> None:
    commands.on("scontrol", "update", "NodeName=w1", "State=DOWN", code=1, err="Access denied")
    with pytest.raises(UsageError, match=r"could not inject the fault: .* Access denied"):
        take_node_down()
    assert node_updates(commands) == ["Reason=drill", "State=RESUME"]


def test_node_down_drill_resumes_node_if_interrupted(
    take_node_down: Callable[..., DrillProgress], commands: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(seconds: float) -> None:
        raise KeyboardInterrupt

    replace_sleep(monkeypatch, interrupt)
    with pytest.raises(KeyboardInterrupt):
        take_node_down()
    assert node_updates(commands) == ["Reason=drill", "State=RESUME"]


#: Runs the node-down drill on a pickled target until it times out, and logs its commands instead of running them.
DRILL_WITH_FAKE_COMMANDS = """
import pickle, sys
from pathlib import Path
from types import SimpleNamespace
from launcher.cli import core_commands
from launcher.common import system
from launcher.drills import drills
from launcher.drills.faults import FAULTS
from tests.support.events import training_state

def run_drill(name, run, replica, echo, **options):
    target = pickle.loads(sys.stdin.buffer.read())
    drills.run_drill(FAULTS[name], target, SimpleNamespace(state=training_state()), None, echo, timeout_factor=0.0)

with Path(sys.argv[1]).open("w") as log:
    core_commands.find_active_run = lambda *chosen: chosen
    system.run_checked = lambda *command, timeout: print(*command, file=log)
    drills.drill_command = run_drill
    core_commands.drill("node-down")
"""


def test_drill_reverts_its_fault_even_if_stdout_is_closed(run: RunDir, commands: FakeRun, tmp_path: Path) -> None:
    """This happens after Ctrl-C, which also stops `tee`, or if the connection to the login node is lost."""
    log = tmp_path / "commands.log"
    argv = [sys.executable, "-c", DRILL_WITH_FAKE_COMMANDS, str(log)]
    target = pickle.dumps(target_of(run, commands))
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as closed_pipe:
        subprocess.run(argv, input=target, cwd=REPOSITORY, stdout=closed_pipe, timeout=30, check=True)

    assert log.read_text().splitlines() == [
        "scontrol update NodeName=w1 State=DOWN Reason=drill",
        "scontrol update NodeName=w1 State=RESUME",
    ]


@pytest.mark.parametrize(("state", "problems"), [("idle", 1), ("down", 2)])
def test_node_down_drill_reports_failed_node_resume_only_if_node_is_still_down(
    take_node_down: Callable[..., DrillProgress], commands: FakeRun, state: str, problems: int
) -> None:
    commands.on("scontrol", "update", "NodeName=w1", "State=RESUME", code=1, err="Invalid state")
    commands.on("sinfo", out=f"main*|w1|{state}|gpu:8\n")

    progress = take_node_down(timeout_factor=0.0)

    assert len(progress.problems) == problems, progress.problems


@pytest.mark.parametrize("name", ["slow", "slow-disk", "slow-save", "busy-processor"])
def test_slowdown_drill_reverts_after_failed_injection_and_reports_failed_revert(
    run: RunDir, commands: FakeRun, name: str
) -> None:
    start = '{"t":1.0,"kind":"start","replica":1,"rank":1,"pid":4000003}\n'
    run.events(1).write_text(run.events(1).read_text() + start)
    commands.on("sinfo", out="main*|w1|idle|gpu:8\n")
    commands.on("srun", code=1, err="srun: error: Socket timed out")
    target = target_of(run, commands)
    (inject_command,), (revert_command,) = FAULTS[name].inject_commands(target), FAULTS[name].revert_commands(target)
    watcher: Any = FakeWatcher(training_state())

    # The signal may have arrived despite the error, so the revert must send a different one.
    with pytest.raises(UsageError, match="Socket timed out"):
        drills.run_drill(FAULTS[name], target, watcher, Slurm(commands), print)
    assert [call for call in commands.calls if call[0] == "srun"] == [inject_command, revert_command]
    assert revert_command[-2:] == (f"-{END_SLOWDOWNS}", inject_command[-1])

    progress = DrillProgress(fault=FAULTS[name], replica=1, t=0.0)
    drills.revert_fault(progress, target, Slurm(commands), print)
    assert progress.problems[0].startswith("NOT reverted"), "although the node is up"


@pytest.mark.parametrize(
    ("fields", "disabled", "reason"),
    [
        ({"compare_every": 0}, "", "--compare-every is 0"),
        ({"deterministic": False}, "", "on GPUs, it requires `--debug.deterministic`"),
        ({"deterministic": False, "settings": {"debug": {"deterministic": True}}}, "", "on GPUs"),  # A flag undid it.
        ({"method": "diloco", "sync_every": 1}, "", "method diloco"),
        ({}, "the groups differ", "the groups differ"),
    ],
)
def test_wrong_gradient_drill_is_rejected_if_silent_data_corruption_check_is_off(
    run: RunDir, commands: FakeRun, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], disabled: str, reason: str
) -> None:
    target = replace(target_of(run, commands), num_groups=3)
    manifest = with_manifest(RunState(3), compare_every=8, deterministic=True, hardware={"device": "cuda"}).manifest
    monkeypatch.setattr(RunDir, "manifest", lambda run: manifest)
    assert FAULTS["wrong-gradient"].inject_commands(target)

    manifest = replace(manifest, **fields)
    target = replace(target, sdc_check_off_reason=disabled)
    with pytest.raises(UsageError, match=f"the check for silent data corruption is off in .*: {reason}"):
        FAULTS["wrong-gradient"].inject_commands(target)


@pytest.mark.parametrize("named", [1, 2])
def test_slow_drill_is_not_judged_by_an_earlier_report_about_another_rank(named: int) -> None:
    state = training_state()
    add_event(state, 200.0, "held_up", replica=1, text="rank 0 is slow", fault="SLOW", rank=0, line="a.py:1")
    earlier = state.groups[1].latest_attempt.blocking_rank
    assert earlier is not None
    progress = DrillProgress(fault=FAULTS["slow"], replica=1, rank=1, t=210.0, earlier_culprit=earlier)
    drills.record_stages(progress, state)
    assert not progress.stage_seconds

    add_event(state, 240.0, "held_up", replica=1, text="it is slow", fault="SLOW", rank=named, line="a.py:1")
    drills.record_stages(progress, state)
    assert progress.stage_seconds == {"rank named": 30.0}
    assert bool(drills.find_problems(progress, state, 240.0)) == (named != progress.rank)


@pytest.mark.parametrize(("patience", "seconds"), [(0, 30), (3, 90), (float("inf"), drills.MAX_COMMAND_SECONDS)])
def test_patience_extends_the_commands_that_inject_and_revert(run, commands, monkeypatch, patience, seconds) -> None:
    timeouts = []
    monkeypatch.setattr("launcher.common.system.run_checked", lambda *argv, timeout: timeouts.append(timeout))
    fault = replace(FAULTS["node-down"], stage_timeouts={})
    drills.run_drill(fault, target_of(run, commands), FakeWatcher(training_state()), Slurm(commands), print, patience)
    assert timeouts == [seconds, seconds]
