"""How often Slurm's controller is asked: all monitors and guardians of a user share its answers."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from launcher.common import command_cache
from launcher.common.errors import BlindError
from launcher.common.events import Event
from launcher.monitor.logs import slurm_polling
from launcher.monitor.logs.event_stream import EventSource
from launcher.monitor.watcher import Watcher
from launcher.recovery.guardian import Guardian
from launcher.run import RunDir
from launcher.slurm import Slurm
from tests.support.events import add_commits, training_state
from tests.support.fake_commands import FakeRun

#: Of `launcher monitor`.
LOOK_EVERY = 0.3


def task(number: int, state: str = "RUNNING", reason: str = "None", array: int = 50) -> str:
    """A task of an array, as squeue prints it."""
    return f"{array + number}|{array}|{number}|{state}|w{number}|N/A|(null)|main|{reason}\n"


class Clock:
    """The time of all clocks of this machine."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 110.0
        monkeypatch.setattr("time.time", lambda: self.now)
        monkeypatch.setattr("time.monotonic", lambda: self.now + 1000.0)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def slurm(fake_run: FakeRun) -> Slurm:
    fake_run.on("squeue", out=task(0) + task(1))
    fake_run.on("sinfo", out="main*|w0|mix|gpu:8\nmain*|w1|mix|gpu:8\n")
    return Slurm(fake_run)


class Programs:
    """Two monitors and the guardian of a run that trains."""

    def __init__(self, run: RunDir, slurm: Slurm, clock: Clock) -> None:
        self.clock = clock
        self.watchers = [
            Watcher(EventSource(), training_state(), partial(slurm_polling.query_cluster_status, run, slurm))
            for _ in range(3)
        ]
        self.watchers[0].event_log_path = run.guardian_events
        self.guardian = Guardian(run, slurm, lambda replica, task: None)
        self.step = 20

    def lose(self, replica: int) -> None:
        """The lighthouse says that a group is lost."""
        members = [(each, f"u{each}", self.step) for each in (0, 1) if each != replica]
        for watcher in self.watchers:
            watcher.record_event(
                Event(t=self.clock.now, kind="membership", fields={"quorum_id": 2, "members": members})
            )

    def go_on(self, seconds: float, *groups: int, until: Callable[[], object] = lambda: False) -> float:
        """Let these groups train; returns after how many seconds that was true."""
        began = self.clock.now
        while self.clock.now < began + seconds and not until():
            self.clock.now += LOOK_EVERY
            self.step += 1
            for watcher in self.watchers:
                add_commits(watcher.state, self.clock.now, self.step, *groups)
                watcher.poll()
                if watcher._pending_query:
                    watcher._pending_query.exception(10)
            self.guardian.run_once(self.watchers[0])
        return self.clock.now - began


@pytest.fixture
def programs(run: RunDir, slurm: Slurm, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Programs]:
    monkeypatch.setattr(slurm_polling, "_probe_lighthouse", lambda run: "")
    programs = Programs(run, slurm, clock)
    programs.go_on(100, 0, 1)
    yield programs
    for watcher in programs.watchers:
        watcher.__exit__()


def test_in_a_quiet_minute_slurm_is_asked_three_times(programs: Programs, fake_run: FakeRun) -> None:
    fake_run.calls.clear()
    programs.go_on(60, 0, 1)
    assert sorted(call[0] for call in fake_run.calls) == ["sinfo", "squeue", "squeue"]


def test_a_lost_node_is_known_as_soon_as_if_nothing_were_shared(programs: Programs, fake_run: FakeRun) -> None:
    fake_run.on("sinfo", out="main*|w0|mix|gpu:8\nmain*|w1|down|gpu:8\n")
    programs.lose(1)

    def is_known() -> bool:
        return all(watcher.state.incidents[0].host == "w1" for watcher in programs.watchers)

    assert programs.go_on(60, 0, until=is_known) < 1.0
    fake_run.calls.clear()
    programs.go_on(30, 0)
    assert 20 <= len(fake_run.calls) <= 32, "two questions every two seconds, for all three programs"


def test_slurm_may_need_minutes_to_requeue_a_task_of_a_lost_node(
    programs: Programs, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("launcher.recovery.guardian.PROBE_TIMEOUT_SECONDS", 0.0)  # no launcher is there to respond
    programs.lose(1)
    programs.go_on(300, 0)
    fake_run.on("squeue", out=task(0) + task(1, "PENDING", "BeginTime"))
    fake_run.on("scontrol", "update", "JobId=50_1", "StartTime=now")
    assert (
        programs.go_on(
            60, 0, until=lambda: "start_now" in programs.watchers[0].state.groups[1].latest_attempt.action_times
        )
        < 10.0
    )


def test_nothing_is_done_because_of_an_old_answer(programs: Programs, fake_run: FakeRun) -> None:
    """The others have seen the task fail. Somebody has cancelled it since."""
    fake_run.on("squeue", out=task(0) + task(1, "FAILED"))
    programs.watchers[1]._needs_fresh_status = True
    programs.go_on(LOOK_EVERY, 0, 1)
    fake_run.on("squeue", out=task(0) + task(1, "CANCELLED"))
    programs.go_on(60, 0, 1)  # another command than squeue and sinfo would be an error
    assert [job.state for job in programs.watchers[0].snapshot().slurm.jobs] == ["RUNNING", "CANCELLED"]


def states(slurm: Slurm, run: RunDir, seconds: float = 30.0) -> list[str]:
    return [job.state for job in slurm.with_shared_cache(seconds).tasks(run)]


def test_an_old_answer_never_says_that_a_run_is_over(run: RunDir, slurm: Slurm, fake_run: FakeRun) -> None:
    fake_run.on("squeue", out=task(0, "FAILED"))
    assert states(slurm, run) == ["FAILED"]
    fake_run.on("squeue", out=task(0, "PENDING"))
    assert states(slurm, run) == ["PENDING"]
    fake_run.on("squeue", out=task(0, "RUNNING"))
    assert states(slurm, run) == ["PENDING"], "this may be old"


def test_tasks_that_are_not_among_those_of_this_user_are_asked_for_by_number(
    run: RunDir, slurm: Slurm, fake_run: FakeRun
) -> None:
    """They are of somebody who has added groups to the run, or Slurm has forgotten them."""
    run.register_array(60)
    run.register_array(70)
    about = ("squeue", "--noheader", "--array", "--states=all")
    fake_run.on(*about, "--jobs=60,70", out=task(2, array=60))
    for _ in range(3):
        assert [job.name for job in slurm.with_shared_cache(30.0).tasks(run)] == ["50_0", "50_1", "60_2"]
    assert len(fake_run.calls) == 2


def test_who_could_not_ask_is_blind_and_so_are_the_others(run: RunDir, slurm: Slurm, fake_run: FakeRun) -> None:
    fake_run.on("squeue", err="slurm_load_jobs error: Unable to contact slurm controller", code=1)
    for _ in range(2):
        with pytest.raises(BlindError, match="Unable to contact"):
            states(slurm, run)
    assert len(fake_run.calls) == 1


@pytest.mark.parametrize(
    "spoil",
    [
        lambda text: text[: len(text) // 2],
        lambda text: "",
        lambda text: "{}",
        lambda text: json.dumps([1e9, 1e9, *json.loads(text)[2:]]),  # the machine has started again since
    ],
)
def test_a_damaged_answer_is_none(run: RunDir, slurm: Slurm, fake_run: FakeRun, spoil: Callable[[str], str]) -> None:
    states(slurm, run)
    (file,) = (path for path in command_cache.CACHE_ROOT.rglob("*") if path.is_file() and not path.suffix)
    file.write_text(spoil(file.read_text()))
    assert states(slurm, run) == ["RUNNING", "RUNNING"]
    assert len(fake_run.calls) == 2


def test_two_users_and_two_clusters_share_nothing(
    run: RunDir, slurm: Slurm, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    states(slurm, run)
    states(Slurm(fake_run, {"SLURM_CONF": "/etc/other/slurm.conf"}), run)
    assert len(fake_run.calls) == 2
    monkeypatch.setattr("os.geteuid", lambda: 12345)
    (command_cache.CACHE_ROOT / "tft-answers-12345").mkdir()  # as somebody else may have done
    for _ in range(2):
        states(slurm, run)
    assert len(fake_run.calls) == 4, "it takes nothing from a folder of another user"


def test_a_program_that_was_stopped_while_it_asked_holds_up_nobody_for_long(
    run: RunDir, slurm: Slurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    states(slurm, run)
    (lock,) = command_cache.CACHE_ROOT.rglob("*.lock")
    monkeypatch.setattr(command_cache, "LOCK_TIMEOUT_SECONDS", 0.1)
    with command_cache.acquire_lock(lock) or pytest.fail("it is free"):
        assert states(slurm, run, 0.0) == ["RUNNING", "RUNNING"]


def test_where_no_file_can_be_shared_everybody_asks(run: RunDir, slurm: Slurm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_cache, "CACHE_ROOT", Path("/dev/null"))
    assert states(slurm, run) == ["RUNNING", "RUNNING"]
