"""The monitor follows the recorded logs of stock jobs, in each of which group 1 is killed and restarted."""

from __future__ import annotations

import itertools
import re
import statistics
from functools import partial

import pytest

from launcher.monitor.display.follow import print_status
from launcher.tracking.watcher import Watcher
from tests.support.log_replay import (
    LIGHTHOUSE,
    START,
    Line,
    Replay,
    in_one_stream,
    in_zone,
    load_job,
    time_of,
    with_separate_stderr,
)
from tests.support.stock_logs import append, lighthouse_line

YESTERDAY = START - 80000
KILLED = "process crash: a rank exited with code -9"
#: The step (or sync) at which each job ends. A pipeline's group does not heal its own step count, so it trains longer.
LAST_STEPS = {"validation": 60, "pipeline": 76, "diloco": 10, "script": 60}


def without_lighthouse(lines: list[Line]) -> list[Line]:
    return [line for line in lines if line.file != LIGHTHOUSE]


def beside_older_job(lines: list[Line]) -> list[Line]:
    return without_lighthouse(load_job("validation", job_id=52, start=YESTERDAY)) + lines


def appended_to_older_job(lines: list[Line]) -> list[Line]:
    return [line._replace(file=line.file.replace("-52", "-53")) for line in beside_older_job(lines)]


def after_idle_lighthouse(lines: list[Line]) -> list[Line]:
    listening = lighthouse_line(START - 5 * 3600, "Lighthouse listening on: http://localhost:29510")
    return [
        Line(START - 5 * 3600, LIGHTHOUSE, listening),
        *(line for line in lines if "Lighthouse lis" not in line.text),
    ]


LAYOUTS = {
    "alone": list,
    "beside an older job": beside_older_job,
    "appended to an older job": appended_to_older_job,
    "after five hours in the queue": after_idle_lighthouse,
    "in one stream of torchx": in_one_stream,
    "in one stream of kubectl": partial(in_one_stream, label="[pod/trainer-{}/main] "),
    "with separate stderr": with_separate_stderr,
    "groups 7 hours ahead": partial(in_zone, groups=7),
    "groups 2 hours behind": partial(in_zone, groups=-2),
    "all combined": lambda lines: in_zone(in_one_stream(beside_older_job(lines)), groups=5.5, lighthouse=-8),
}


@pytest.fixture
def replay(tmp_path, monkeypatch):
    def start(lines: list[Line], at: float = START - 5) -> Replay:
        return Replay(tmp_path, monkeypatch, lines, at)

    return start


def logged_losses(lines: list[Line]) -> dict[tuple[str, int], set[float]]:
    """Return the losses in the logs, except placeholders and those of a restarted group before it has healed."""
    crashed_at = time_of(lines, "ChildFailedError")
    healed_at = time_of([line for line in lines if line.t > crashed_at], "healing required")
    losses: dict[tuple[str, int], set[float]] = {}
    for line in lines:
        match = re.search(r"(validate )?step: +(\d+) .*?loss: +(\d+\.\d+)", line.text)
        if match and not (line.file.endswith("_1.out") and crashed_at < line.t < healed_at):
            losses.setdefault(("validation" if match[1] else "metrics", int(match[2])), set()).add(float(match[3]))
    return losses


def expected_goodput(lines: list[Line], end: float) -> float:
    """Calculate the goodput from the times of the first commit of each step."""
    commits: dict[int, float] = {}
    for line in lines:
        if match := re.search(r"/0 - step (\d+)\] should_commit=True", line.text):
            commits.setdefault(int(match[1]), line.t)
    times = list(commits.values())
    intervals = [later - earlier for earlier, later in itertools.pairwise(times)]
    normal = statistics.mean(seconds for seconds in intervals if seconds < 1.5 * statistics.median(intervals))
    return len(intervals) * normal / (end - times[0])


def assert_true_story(monitor: Replay, name: str, lines: list[Line]) -> None:
    """Check the verdict over time, the incident, the losses and the goodput of a job that ran to its end."""
    trained_at = time_of(lines, "should_commit=True" if name == "script" else "loss:")
    crashed_at = time_of(lines, "exitcode  :")
    recovered_at = time_of(
        [line for line in lines if line.t > crashed_at and line.file.endswith("_1.out")], "commit=True"
    )
    last_commit = time_of(reversed(lines), "should_commit=True")
    assert monitor.verdicts_between(0, time_of(lines, "Manager listening")) <= {"STARTING"}
    assert monitor.verdicts_between(trained_at + 2, crashed_at - 2) == {"HEALTHY"}
    assert monitor.verdicts_between(crashed_at + 2, recovered_at - 1) <= {"NEEDS ATTENTION", "DEGRADED"}
    assert monitor.verdicts_between(recovered_at + 2, last_commit) == {"HEALTHY"}
    assert monitor.verdicts[-1] == ("HEALTHY" if name == "script" else "FINISHED")
    assert monitor.findings.keys() <= {"clock_differs"}

    status = monitor.status
    (incident,) = status["incidents"]
    assert (incident["replica"], incident["cause"]) == (1, KILLED)
    assert incident["recovered_at"]
    assert status["step"] == LAST_STEPS[name]
    assert [group["attempts"] for group in status["replicas"]] == [1, 2]

    logged = logged_losses(lines)
    assert monitor.losses.keys() == logged.keys()
    assert all(loss in logged[key] for key, loss in monitor.losses.items())
    end = monitor.history[-1][0] if name == "script" else time_of(reversed(lines), "Training completed")
    assert status["failures"]["goodput"] == pytest.approx(expected_goodput(lines, end), abs=0.03)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("name", LAST_STEPS)
def test_monitor_that_starts_first_reports_the_job(replay, name: str, layout: str) -> None:
    lines = load_job(name)
    assert_true_story(replay(LAYOUTS[layout](lines)).run_until(lines[-1].t + 3), name, lines)


@pytest.mark.parametrize("older_seconds", [60, 600], ids=["stopped", "completed"])
@pytest.mark.parametrize("name", LAST_STEPS)
def test_job_is_separated_from_an_older_one_in_the_same_lighthouse_log(replay, name: str, older_seconds: int) -> None:
    older = [line for line in load_job("validation", job_id=52, start=YESTERDAY) if line.t < YESTERDAY + older_seconds]
    lines = load_job(name)
    started_at = max(time_of(lines, f"_{group}] Manager listening") for group in (0, 1)) + 1
    monitor = replay(older + lines, started_at).run_until(lines[-1].t + 3)

    assert sum("a new job begins" in notice for notice in monitor.notices) == 1
    assert monitor.verdicts[-1] == ("HEALTHY" if name == "script" else "FINISHED")
    assert not monitor.findings
    status = monitor.status
    assert (status["step"], len(status["incidents"])) == (LAST_STEPS[name], 1)
    assert status["failures"]["goodput"] > 0.85


@pytest.mark.parametrize("other", ["diloco", "no-tokenizer"])
@pytest.mark.parametrize("layout", [list, with_separate_stderr])
def test_job_with_another_lighthouse_that_starts_meanwhile_is_ignored(replay, other: str, layout) -> None:
    lines = load_job("validation")
    others = without_lighthouse(load_job(other, job_id=54, start=START + 45))
    assert_true_story(replay(layout(lines + others)).run_until(lines[-1].t + 3), "validation", lines)


def status_once(monitor: Replay) -> str:
    """Return what ``--once`` prints, on one line."""
    output: list[str] = []
    print_status(Watcher.for_log_files(monitor.folder / LIGHTHOUSE, [monitor.folder / "logs"]), echo=output.append)
    return " ".join(" ".join(output).split())


NEWER_LAYOUTS = {
    "in its own files": list,
    "appended": lambda lines: [line._replace(file=line.file.replace("-54", "-53")) for line in lines],
    "with other groups": lambda lines: [
        Line(line.t, line.file.replace("_1.", "_5."), re.sub(r"(_ft|_ddp)_1\b", r"\1_5", line.text)) for line in lines
    ],
    "with separate stderr": with_separate_stderr,
}


@pytest.mark.parametrize("layout", NEWER_LAYOUTS)
@pytest.mark.parametrize("newer", ["script", "pipeline", "no-tokenizer"])
@pytest.mark.parametrize("name", ["diloco", "script"], ids=["finished", "training"])
def test_newer_job_in_the_folder_does_not_change_the_status(replay, name: str, newer: str, layout: str) -> None:
    lines = load_job(name)
    monitor = replay(lines, START + 4000).run_until(START + 4001)
    alone = status_once(monitor)
    assert ("FINISHED" if name == "diloco" else "HEALTHY") in alone

    for line in NEWER_LAYOUTS[layout](without_lighthouse(load_job(newer, job_id=54, start=lines[-1].t + 5))):
        append(monitor.folder / line.file, line.text)
    assert status_once(monitor) == alone


def test_restart_in_a_newer_job_is_no_restart_of_a_job_that_has_stopped(replay) -> None:
    newer = without_lighthouse(load_job("script", job_id=54, start=START + 1000))
    monitor = replay(load_job("script") + newer, START + 4000).run_until(START + 4001)
    assert monitor.watcher.state.last_event < START + 1000


@pytest.mark.parametrize("is_restarted", [False, True], ids=["same lighthouse", "restarted lighthouse"])
def test_crash_of_the_next_job_of_a_lighthouse_is_shown(replay, is_restarted: bool) -> None:
    finished = load_job("diloco", job_id=52, start=YESTERDAY)
    # A restart is enough for a job that crashes before it connects.
    dropped = "heartbeating" if is_restarted else "Lighthouse listening"
    lines = [line for line in load_job("no-tokenizer") if dropped not in line.text]
    monitor = replay(finished + lines, START + 600).run_until(START + 610)
    assert monitor.findings["ended_early"].endswith("Tokenizer path 'missing' does not exist")


@pytest.mark.parametrize("groups", [("_1.out",), ("_0.out", "_1.out")], ids=["one group", "all groups"])
def test_requeued_group_that_crashes_before_it_rejoins_is_shown(replay, groups: tuple[str, ...]) -> None:
    lines = load_job("validation")
    killed_at = time_of(lines, "exitcode  :") + 1
    until_kill = [line for line in lines if line.t < killed_at]
    requeued_at = killed_at + (5 if len(groups) == 1 else 120)
    requeued = [line for line in load_job("no-tokenizer", start=requeued_at) if line.file.endswith(groups)]
    monitor = replay(until_kill + requeued).run_until(requeued[-1].t + 3)
    crashes = [notice for notice in monitor.notices if "exited" in notice and "Tokenizer path 'missing'" in notice]
    assert len(crashes) == len(groups)


def test_latest_loss_is_shown_if_the_groups_count_their_steps_separately(replay) -> None:
    monitor = replay(load_job("pipeline"), START + 4000).run_until(START + 4001)
    assert "step 76 loss 5.4395" in status_once(monitor)


def test_diloco_counts_syncs_as_steps_on_the_screen_and_in_json(replay) -> None:
    monitor = replay(load_job("diloco"), START + 4000).run_until(START + 4001)
    assert monitor.status["step"] == 10
    assert "FINISHED sync 10, local step 60" in status_once(monitor)


def test_lines_are_not_lost_if_the_lighthouse_log_arrives_late(replay) -> None:
    lines = load_job("validation")
    delayed = [line._replace(t=line.t + 20) if line.file == LIGHTHOUSE else line for line in lines]
    monitor = replay(delayed).run_until(lines[-1].t + 25)
    assert monitor.losses.keys() == logged_losses(lines).keys()
    assert [incident["cause"] for incident in monitor.status["incidents"]] == [KILLED]
    assert monitor.verdicts[-1] == "FINISHED"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_monitor_that_starts_after_the_end_shows_the_result_and_the_cause(replay, layout: str) -> None:
    monitor = replay(LAYOUTS[layout](load_job("validation")), START + 4000).run_until(START + 4010)
    assert monitor.verdicts == ["FINISHED"]
    assert [incident["cause"] for incident in monitor.status["incidents"]] == [KILLED]


@pytest.mark.parametrize("delay", [-5, 600], ids=["started first", "started later"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_crash_before_the_first_quorum_is_shown_with_its_error(replay, layout: str, delay: int) -> None:
    monitor = replay(LAYOUTS[layout](load_job("no-tokenizer")), START + delay).run_until(START + delay + 20)
    assert monitor.verdicts[-1] == "NEEDS ATTENTION"
    assert "HEALTHY" not in monitor.verdicts
    assert monitor.findings["ended_early"].endswith("FileNotFoundError: Tokenizer path 'missing' does not exist")
    assert print_status(Watcher.for_log_files(monitor.folder / LIGHTHOUSE, [monitor.folder / "logs"]), echo=print) == 3


def test_crash_before_the_first_quorum_pauses_no_other_group(replay) -> None:
    monitor = replay(load_job("no-tokenizer"), START + 600).run_until(START + 610)
    output = status_once(monitor)
    assert "no recovery" in output
    assert "paused" not in output


def test_validation_loss_that_several_ranks_log_is_reported_once(replay) -> None:
    monitor = replay(load_job("validation"), START + 4000).run_until(START + 4010)
    assert sum("after step 60" in notice for notice in monitor.notices) == 1


def test_second_crash_is_shown_with_its_own_error(replay) -> None:
    first = load_job("no-tokenizer", job_id=52, start=START - 60)
    second = [line._replace(text=line.text.replace("'missing'", "'typo'")) for line in load_job("no-tokenizer")]
    monitor = replay(first + without_lighthouse(second)).run_until(START + 30)
    assert "'typo' does not exist" in monitor.findings["ended_early"]


def test_job_that_is_submitted_again_after_a_crash_is_healthy(replay) -> None:
    crashed = load_job("no-tokenizer", job_id=52, start=START - 60)
    lines = [line for line in load_job("validation") if "Lighthouse listening" not in line.text]
    monitor = replay(crashed + lines).run_until(lines[-1].t + 3)
    assert monitor.verdicts_between(time_of(lines, "loss:") + 2, time_of(lines, "exitcode  :") - 2) == {"HEALTHY"}
    assert monitor.verdicts[-1] == "FINISHED"


@pytest.mark.parametrize("delay", [-5, 3000], ids=["started first", "started later"])
@pytest.mark.parametrize(("groups", "lighthouse"), [(0, 0), (7, 0), (-2, 0), (7, 7), (-2, -2)])
@pytest.mark.parametrize(("name", "step"), [("validation", 30), ("diloco", 5), ("diloco", 33)])
def test_job_that_stops_silently_is_stalled(replay, name, step, groups, lighthouse, delay) -> None:
    lines = load_job(name)
    stopped_at = max(time_of([x for x in lines if f"_{group}." in x.file], f"step: {step:2} ") for group in (0, 1))
    written = in_zone([line for line in lines if line.t <= stopped_at], groups=groups, lighthouse=lighthouse)
    timeout = {30: 65, 5: 365, 33: 125}[step]  # The first steps may be slow, and local steps have a grace period.
    monitor = replay(written, START + delay).run_until(max(stopped_at + timeout, START + delay) + 10, interval=3)
    assert monitor.verdicts_between(stopped_at + timeout, monitor.now) == {"NEEDS ATTENTION"}
    assert "quorum_stalled" in monitor.findings


@pytest.mark.parametrize("log_every", [1, 2])
def test_diloco_with_rounds_of_ten_minutes_is_healthy_between_syncs(replay, log_every: int) -> None:
    def is_logged(line: Line) -> bool:
        step = re.search(r"step: +(\d+) .*loss:", line.text)
        return not step or int(step[1]) % log_every == 0 or step[1] == "1"

    lines = list(filter(is_logged, load_job("diloco", slowdown=80)))
    monitor = replay(lines).run_until(time_of(lines, "step: 10 ") + 20, interval=10)
    assert monitor.verdicts_between(time_of(lines, "loss:") + 10, monitor.now) == {"HEALTHY"}
    assert monitor.watcher.state.progress_label == "sync 1, local step 10"
    assert not monitor.findings

    monitor.run_until(time_of(lines, "step: 20 "), interval=10)  # The survivor waits nine minutes for the killed group.
    monitor.findings.clear()
    monitor.run_until(time_of(lines, "step: 46 ") + 20, interval=10)
    assert monitor.verdicts_between(time_of(lines, "step: 20 "), monitor.now) == {"HEALTHY"}
    assert monitor.status["failures"]["goodput"] == pytest.approx(
        expected_goodput([line for line in lines if line.t < monitor.now], time_of(lines, "step: 42 ")), abs=0.04
    )
    assert not monitor.findings


def test_script_that_logs_only_a_sync_every_ten_minutes_is_stalled_only_after_it_stops(replay) -> None:
    lines = load_job("script", slowdown=600)
    first_commit = time_of(lines, "should_commit=True")
    stopped_at = time_of(lines, "step 3] should_commit=True") + 30
    monitor = replay([line for line in lines if line.t < stopped_at]).run_until(stopped_at + 1800, interval=10)
    assert monitor.verdicts_between(first_commit + 20, stopped_at + 600) == {"HEALTHY"}
    assert monitor.verdicts[-1] == "NEEDS ATTENTION"
    assert "quorum_stalled" in monitor.findings


def test_first_stage_of_a_pipeline_shows_no_loss(replay) -> None:
    lines = [line for line in load_job("pipeline") if not line.text.startswith("[rank1]")]
    monitor = replay(lines).run_until(lines[-1].t + 3)
    assert monitor.verdicts[-1] == "FINISHED"
    assert not monitor.losses


@pytest.mark.parametrize(("name", "dropped"), [("pipeline", r"^\[rank0\]"), ("validation", r"torchft\.manager")])
def test_loss_is_shown_without_the_commit_lines_of_rank_zero(replay, name: str, dropped: str) -> None:
    lines = [line for line in load_job(name) if not re.search(dropped, line.text)]
    monitor = replay(lines).run_until(lines[-1].t + 3)
    assert {("metrics", step) for step in range(2, 61)} <= monitor.losses.keys()
    assert not monitor.findings
    assert monitor.verdicts[-1] == "FINISHED"
