"""Tests of following the logs of a torchft job that the kit did not start, with a simulated clock."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from launcher.cli.terminal_monitor import follow_logs_in_terminal
from launcher.common.errors import QueryError, UsageError
from launcher.monitor.diagnosis.live_findings import LiveFindings
from launcher.monitor.display.follow import follow_logs, print_status
from launcher.run.directory import Outputs
from launcher.tracking.logs import standalone_logs
from launcher.tracking.watcher import Watcher
from tests.support.fake_sleep import replace_sleep
from tests.support.log_replay import simulate_clock
from tests.support.standalone_logs import GROUP_LOGS, LIGHTHOUSE_LOG, status_from_logs
from tests.support.stock_logs import append, commit_line, lighthouse_line, quorum_line, trainer_line
from tests.support.waiting import eventually

BOTH = "ft_0:a", "ft_1:b"


class Job:
    """A job's logs, and the notices and findings of the monitor that follows them."""

    def __init__(self, folder: Path) -> None:
        self.now = 1795185106.0
        self.step = 0
        self.lighthouse = folder / "lighthouse.log"
        self.logs = folder / "53"
        self.notices: list[str] = []
        self.findings: dict[str, str] = {}
        """The message of every finding so far, by kind."""

    def follow(self, lighthouse: Path | None, *others: Path) -> None:
        self.watcher = Watcher.for_log_files(lighthouse, others)
        self.wait(1)

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.notices += [notice.text for notice in self.watcher.poll()]
            self.findings |= {finding.kind: finding.message for finding in LiveFindings(self.watcher).update()}

    def log_of(self, name: str) -> Path:
        return self.logs / f"job_{name[3]}.out"

    def train(self, steps: int, quorum_id: int, *names: str) -> None:
        for _ in range(steps):
            append(self.lighthouse, quorum_line(self.now, quorum_id, dict.fromkeys(names, self.step)))
            self.wait(1)
            for name in names:
                append(self.log_of(name), commit_line(self.now - 0.1, name, self.step))
            self.step += 1

    def count(self, text: str) -> int:
        return sum(text in notice for notice in self.notices)


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Job:
    job = Job(tmp_path)
    simulate_clock(monkeypatch, lambda: job.now)
    return job


@pytest.mark.parametrize("names", [[], ["53"], ["53/job_*.out"], ["53/job_0.out", "53/job_1.out"], ["53/job_1.out"]])
def test_each_loss_and_recovery_and_the_stop_are_reported_once(job: Job, tmp_path: Path, names: list[str]) -> None:
    job.follow(job.lighthouse, *(tmp_path / name for name in names))
    job.wait(100)
    assert len(job.watcher.missing_logs) == 1 + len(names)
    job.train(20, 1, *BOTH)
    for quorum_id, instance in (2, "ft_1:c"), (4, "ft_1:d"):
        job.train(100, quorum_id, "ft_0:a")
        job.log_of(instance).write_text("")
        append(job.lighthouse, quorum_line(job.now, quorum_id + 1, {"ft_0:a": job.step, instance: 0}))
        job.train(20, quorum_id + 1, "ft_0:a", instance)

    assert [job.count(text) for text in ("1 LOST", "will heal", "1 RECOVERED")] == [2, 2, 2]
    assert job.watcher.state.step >= job.step - 2
    assert not job.watcher.missing_logs
    assert not job.findings
    job.wait(70)
    assert list(job.findings) == ["quorum_stalled"]
    assert "the job has stopped" in job.findings["quorum_stalled"]


def test_job_that_stopped_before_the_monitor_started_is_reported(job: Job) -> None:
    append(job.lighthouse, *(quorum_line(job.now - 1200 + n, 1, dict.fromkeys(BOTH, n)) for n in range(10)))
    job.follow(job.lighthouse)
    assert "no replica group has committed a step for 19 min" in job.findings["quorum_stalled"]


def test_last_request_of_a_cancelled_job_does_not_make_a_group_appear_hung(job: Job) -> None:
    job.follow(job.lighthouse, job.logs)
    job.train(20, 1, *BOTH)
    append(job.lighthouse, lighthouse_line(job.now, "Received quorum request for replica ft_0:a"))
    job.wait(5)
    append(job.lighthouse, lighthouse_line(job.now, "Quorum status: … [0/1 participants healthy][0 heartbeating]"))
    job.wait(400)
    assert list(job.findings) == ["quorum_stalled"]


def test_group_that_keeps_the_others_waiting_is_reported_as_hung(job: Job) -> None:
    job.follow(job.lighthouse, job.logs)
    job.train(20, 1, *BOTH)
    append(job.lighthouse, lighthouse_line(job.now, "Received quorum request for replica ft_0:a"))
    job.wait(30)
    assert not job.findings, "it may be saving a checkpoint"
    job.wait(25)
    assert job.findings["replica_stalled"].startswith("replica 1 is hung")


def test_lighthouse_that_is_quiet_between_membership_changes_raises_no_alarm(job: Job) -> None:
    append(
        job.lighthouse,
        quorum_line(job.now - 1400, 1, {"ft_0:a": 0, "ft_1:b": 0}),
        quorum_line(job.now - 1300, 2, {"ft_0:a": 24}),
        quorum_line(job.now - 1210, 3, {"ft_0:a": 60, "ft_1:c": 0}),
        quorum_line(job.now - 1208, 3, {"ft_0:a": 61, "ft_1:c": 61}),
    )
    job.follow(job.lighthouse)
    job.wait(60)
    assert job.count("replica 1 LOST") == 1
    assert not job.findings
    assert not job.watcher.snapshot().is_stalled


def test_wait_for_min_replicas_is_no_alarm_while_the_groups_start(job: Job) -> None:
    status = "only have 1 participants, need min_replicas 2 [1/1 participants healthy][1 heartbeating]"
    append(job.lighthouse, lighthouse_line(job.now, f"Quorum status: New quorum not ready, {status}"))
    job.follow(job.lighthouse)
    job.wait(30)
    assert not job.findings
    job.wait(40)
    assert "--min_replicas" in job.findings["quorum_stalled"]


def test_job_whose_timestamps_are_in_the_future_is_reported_when_it_stops(job: Job) -> None:
    append(job.lighthouse, *(quorum_line(job.now + 7000 + n, 1, dict.fromkeys(BOTH, n)) for n in range(10)))
    job.follow(job.lighthouse)
    assert "1 h 57 min ahead" in job.findings["clock_differs"]
    job.wait(310)
    assert "quorum_stalled" in job.findings


def test_missing_log_does_not_delay_the_others(job: Job) -> None:
    job.follow(job.lighthouse, job.log_of("ft_0:a"), job.log_of("ft_2:z"))
    job.train(100, 1, *BOTH)
    assert job.watcher.state.group(0).reports_commits
    assert list(job.watcher.missing_logs) == [str(job.log_of("ft_2:z"))]
    assert not job.findings


def test_empty_files_are_classified_when_they_grow(job: Job) -> None:
    job.lighthouse = job.log_of("ft_0:a")  # The first group's task also runs the lighthouse.
    append(job.lighthouse, "")
    job.follow(None, job.logs)
    job.train(10, 1, *BOTH)
    assert job.count("quorum 1 at step 0") == 1
    assert all(group.reports_commits for group in job.watcher.state.groups.values())


def test_log_is_read_once_although_it_has_two_names_and_is_rotated(job: Job, tmp_path: Path) -> None:
    job.lighthouse = job.logs / "lighthouse.log"
    (tmp_path / "link").symlink_to(job.logs)
    job.follow(job.lighthouse, job.logs, tmp_path / "link")
    job.train(5, 1, *BOTH)
    job.train(5, 2, "ft_0:a")
    job.lighthouse.rename(job.logs / "lighthouse.log.1")
    job.train(5, 2, "ft_0:a")
    assert (job.count("quorum 1"), job.count("1 LOST")) == (1, 1)


def test_log_that_was_truncated_and_has_regrown_is_read_from_the_start(job: Job) -> None:
    job.follow(job.lighthouse)
    job.train(3, 1, *BOTH)
    restart = lighthouse_line(job.now, "Lighthouse listening on: http://login:29510")
    job.lighthouse.write_text(restart + "".join(quorum_line(job.now, 1, dict.fromkeys(BOTH, n)) for n in range(3, 9)))
    job.wait(2)
    assert job.count("the lighthouse was restarted") == 1


@pytest.mark.parametrize("is_one_lost", [False, True])
def test_monitor_exits_when_training_has_completed(
    job: Job, monkeypatch: pytest.MonkeyPatch, is_one_lost: bool
) -> None:
    job.follow(job.lighthouse, job.logs)
    job.train(5, 1, *BOTH)
    unfinished = list(BOTH)
    if is_one_lost:
        unfinished.pop()
        job.train(5, 2, *unfinished)

    def finish_next_group(seconds: float) -> None:
        if unfinished:
            append(job.log_of(unfinished.pop()), trainer_line(job.now, "Training completed"))
        job.now += 1
        assert job.now < deadline, "the monitor keeps running"

    deadline = job.now + 10
    replace_sleep(monkeypatch, finish_next_group)
    output: list[str] = []
    assert follow_logs(job.watcher, echo=output.append, publish=lambda state, findings: None) == 0
    assert "FINISHED" in output
    assert not unfinished


def test_blocked_listing_does_not_delay_the_known_logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_listing, may_continue = threading.Event(), threading.Event()
    list_directory = os.listdir

    def blocked_listing(path: Path) -> list[str]:
        assert threading.current_thread() is not threading.main_thread()
        is_listing.set()
        may_continue.wait(30)
        return list_directory(path)

    log = tmp_path / "lighthouse.log"
    log.touch()
    watcher = Watcher.for_log_files(log, [tmp_path / "53"])
    watcher.poll()
    with monkeypatch.context() as patch:
        patch.setattr(standalone_logs, "SEARCH_INTERVAL_SECONDS", 0.0)
        patch.setattr(os, "listdir", blocked_listing)
        watcher.poll()
        assert is_listing.wait(30)
        append(log, quorum_line(time.time() - 5, 1, dict.fromkeys(BOTH, 0)))
        append(tmp_path / "53" / "job_0.out", commit_line(time.time() - 4, "ft_0:a", 0))
        assert len(watcher.poll()) == 1
        may_continue.set()
        eventually(lambda: watcher.poll() or watcher.state.step, 30, "the new log is read", interval=0.01)


def test_pipe_is_rejected_with_the_advice_to_use_tee(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match="tee FILE"):
        follow_logs_in_terminal(tmp_path / "pipe", [], Outputs(tmp_path), print)


def test_excerpt_with_an_advancing_quorum_but_no_successful_commit_is_not_starting(job: Job) -> None:
    append(
        job.lighthouse,
        quorum_line(job.now - 235, 2, {"ft_0:a": 20, "ft_1:b": 20}),
        quorum_line(job.now - 165, 3, {"ft_0:a": 21}),
        quorum_line(job.now, 4, {"ft_0:a": 142, "ft_1:c": 0}),
    )
    append(job.log_of("ft_0:a"), trainer_line(job.now - 174, "[ft_0:a/0 - step 21] should_commit=False"))
    status = status_from_logs(job.lighthouse, job.logs)
    assert (status["verdict"], status["step"]) == ("degraded", 142)


def test_traceback_without_torchrun_or_a_timestamp_is_shown(job: Job) -> None:
    append(job.lighthouse, lighthouse_line(job.now - 30, "Lighthouse listening on: http://login:29510"))
    append(job.logs / "train.log", "Traceback (most recent call last):\nModuleNotFoundError: No module named 'x'\n")
    os.utime(job.logs / "train.log", (job.now, job.now))
    job.follow(job.lighthouse, job.logs)
    assert job.findings["ended_early"].endswith("No module named 'x'")


def test_group_that_crashes_while_it_heals_is_lost_again(job: Job) -> None:
    job.follow(job.lighthouse, job.logs)
    job.train(5, 1, *BOTH)
    job.train(5, 2, "ft_0:a")
    append(job.lighthouse, quorum_line(job.now, 3, {"ft_0:a": job.step, "ft_1:c": 0}))
    append(job.log_of("ft_1:c"), trainer_line(job.now, "[ft_1:c/0 - step 0] reconfiguring for quorum_id=3"))
    job.wait(2)
    append(job.log_of("ft_1:c"), trainer_line(job.now, "healing"), "  exitcode  : -9 (pid: 7144)\n")
    job.wait(2)
    assert job.notices[-1] == "replica 1 exited: process crash: a rank exited with code -9"


def test_group_that_starts_over_while_the_job_trains_is_no_new_job(job: Job) -> None:
    job.follow(job.lighthouse, job.logs)
    job.train(20, 1, "ft_0:a")
    job.step = 0
    job.train(3, 2, "ft_0:b")
    assert (job.count("STARTED OVER"), job.count("a new job")) == (1, 0)


def test_other_lighthouse_log_in_the_folder_is_ignored(job: Job) -> None:
    append(job.logs / "old-lighthouse.log", quorum_line(job.now - 900, 1, {"ft_5:old": 0}))
    append(job.logs / "old_5.out", commit_line(job.now - 899, "ft_5:old", 0))
    append(job.logs / "old_5.out", trainer_line(job.now - 898, "Training completed"))
    job.follow(job.lighthouse, job.logs)
    assert not job.watcher.state.groups
    job.train(5, 1, *BOTH)
    assert list(job.watcher.state.groups) == [0, 1]


# -- With --once -----------------------------------------------------------------------------


def test_once_reads_a_pattern_like_its_files() -> None:
    pattern = LIGHTHOUSE_LOG.with_name("tft-*.out")
    assert status_from_logs(LIGHTHOUSE_LOG, pattern) == status_from_logs(LIGHTHOUSE_LOG, *GROUP_LOGS)


@pytest.mark.parametrize(("name", "reason"), [("a.log", "No such file"), ("*.log", "No such file"), ("", "no file")])
def test_once_fails_if_an_argument_matches_no_log(tmp_path: Path, name: str, reason: str) -> None:
    watcher = Watcher.for_log_files(LIGHTHOUSE_LOG, [tmp_path / name])
    assert print_status(watcher, echo=print) == QueryError.exit_code
    assert reason in watcher.read_errors[str(tmp_path / name)]


def test_once_states_the_age_of_the_logs(job: Job) -> None:
    append(job.lighthouse, *(quorum_line(job.now - 1209 + n, 1, dict.fromkeys(BOTH, n)) for n in range(10)))
    output: list[str] = []
    assert print_status(Watcher.for_log_files(job.lighthouse, []), echo=output.append) == 0
    assert "latest event, 20 min 00 s ago" in output[output.index("HEALTHY") - 1]
