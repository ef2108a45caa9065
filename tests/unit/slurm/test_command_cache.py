"""A user's monitors and guardians share cached Slurm responses, which limits the load on Slurm's controller."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from launcher.common.errors import QueryError
from launcher.common.events import Event
from launcher.guardian.guardian import Guardian
from launcher.run.directory import RunDir
from launcher.slurm import command_cache
from launcher.slurm.commands import Slurm
from launcher.tracking.logs import slurm_polling
from launcher.tracking.logs.event_stream import EventSource
from launcher.tracking.status_poller import StatusPoller
from launcher.tracking.watcher import Watcher
from tests.support.events import add_commits, training_state
from tests.support.fake_commands import FakeRun

#: The poll interval of `launcher monitor`.
MONITOR_POLL_SECONDS = 0.3


def task_line(number: int, state: str = "RUNNING", reason: str = "None", array: int = 50) -> str:
    """Return the line that squeue prints for an array task."""
    return f"{array + number}|{array}|{number}|{state}|w{number}|N/A|(null)|main|{reason}\n"


class Clock:
    """A fake clock that replaces both the wall clock and the monotonic clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 110.0
        monkeypatch.setattr("time.time", lambda: self.now)
        monkeypatch.setattr("time.monotonic", lambda: self.now + 1000.0)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def slurm(fake_run: FakeRun) -> Slurm:
    fake_run.on("squeue", out=task_line(0) + task_line(1))
    fake_run.on("sinfo", out="main*|w0|mix|gpu:8\nmain*|w1|mix|gpu:8\n")
    return Slurm(fake_run)


class SlurmClients:
    """Two monitors and the guardian of a run that is training."""

    def __init__(self, run: RunDir, slurm: Slurm, clock: Clock) -> None:
        self.clock = clock
        query = partial(slurm_polling.query_cluster_status, run, slurm)
        self.watchers = [
            Watcher(EventSource(), training_state(), StatusPoller(query, may_act=True), event_log=run.guardian_events),
            *(Watcher(EventSource(), training_state(), StatusPoller(query)) for _ in range(2)),
        ]
        self.guardian = Guardian(run, slurm, lambda replica, task: None)
        self.step = 20

    def lose_group(self, replica: int) -> None:
        """Report a quorum that no longer includes this replica group."""
        members = [(member, f"u{member}", self.step) for member in (0, 1) if member != replica]
        for watcher in self.watchers:
            watcher.record_event(
                Event(t=self.clock.now, kind="membership", fields={"quorum_id": 2, "members": members})
            )

    def advance(self, seconds: float, *groups: int, until: Callable[[], object] = lambda: False) -> float:
        """Let these groups train until the condition holds or the time is up, and return the elapsed seconds."""
        start = self.clock.now
        while self.clock.now < start + seconds and not until():
            self.clock.now += MONITOR_POLL_SECONDS
            self.step += 1
            for watcher in self.watchers:
                add_commits(watcher.state, self.clock.now, self.step, *groups)
                watcher.poll()
                if watcher._poller._pending_query:
                    watcher._poller._pending_query.exception(10)
            self.guardian.run_once(self.watchers[0])
        return self.clock.now - start


@pytest.fixture
def clients(run: RunDir, slurm: Slurm, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmClients]:
    monkeypatch.setattr(slurm_polling, "_with_lighthouse_status", lambda status, run: status)
    clients = SlurmClients(run, slurm, clock)
    clients.advance(100, 0, 1)
    yield clients
    for watcher in clients.watchers:
        watcher.__exit__()


def test_monitors_and_guardian_of_healthy_run_together_send_three_slurm_queries_per_minute(
    clients: SlurmClients, fake_run: FakeRun
) -> None:
    fake_run.calls.clear()
    clients.advance(60, 0, 1)
    assert sorted(call[0] for call in fake_run.calls) == ["sinfo", "squeue", "squeue"]


def test_shared_slurm_cache_does_not_delay_detection_of_lost_node(clients: SlurmClients, fake_run: FakeRun) -> None:
    fake_run.on("sinfo", out="main*|w0|mix|gpu:8\nmain*|w1|down|gpu:8\n")
    clients.lose_group(1)

    def is_detected() -> bool:
        return all(watcher.state.incidents[0].host == "w1" for watcher in clients.watchers)

    assert clients.advance(60, 0, until=is_detected) < 1.0
    fake_run.calls.clear()
    clients.advance(30, 0)
    assert 20 <= len(fake_run.calls) <= 32, "the three clients together should send two queries every two seconds"


def test_guardian_promptly_starts_task_that_slurm_requeues_minutes_after_loss(
    clients: SlurmClients, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No launcher is running to answer the probe.
    monkeypatch.setattr("launcher.guardian.guardian.PROBE_TIMEOUT_SECONDS", 0.0)
    clients.lose_group(1)
    clients.advance(300, 0)
    fake_run.on("squeue", out=task_line(0) + task_line(1, "PENDING", "BeginTime"))
    fake_run.on("scontrol", "update", "JobId=50_1", "StartTime=now")
    assert (
        clients.advance(
            60, 0, until=lambda: "start_now" in clients.watchers[0].state.groups[1].latest_attempt.action_times
        )
        < 10.0
    )


def test_guardian_does_not_act_on_stale_cached_task_state(clients: SlurmClients, fake_run: FakeRun) -> None:
    """The cache shows the task as failed, but a user has cancelled it since."""
    fake_run.on("squeue", out=task_line(0) + task_line(1, "FAILED"))
    clients.watchers[1]._poller._needs_fresh_status = True
    clients.advance(MONITOR_POLL_SECONDS, 0, 1)
    fake_run.on("squeue", out=task_line(0) + task_line(1, "CANCELLED"))
    clients.advance(60, 0, 1)  # The fake Slurm rejects any command other than squeue and sinfo.
    assert [job.state for job in clients.watchers[0].snapshot().slurm.jobs] == ["RUNNING", "CANCELLED"]


def cached_task_states(slurm: Slurm, run: RunDir, seconds: float = 30.0) -> list[str]:
    return [job.state for job in slurm.with_shared_cache(seconds).tasks(run)]


def test_cached_squeue_response_is_not_used_to_conclude_that_run_has_ended(
    run: RunDir, slurm: Slurm, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", out=task_line(0, "FAILED"))
    assert cached_task_states(slurm, run) == ["FAILED"]
    fake_run.on("squeue", out=task_line(0, "PENDING"))
    assert cached_task_states(slurm, run) == ["PENDING"]
    fake_run.on("squeue", out=task_line(0, "RUNNING"))
    assert cached_task_states(slurm, run) == ["PENDING"], "the state of an active task may come from the cache"


def test_tasks_missing_from_user_queue_are_queried_by_job_id(run: RunDir, slurm: Slurm, fake_run: FakeRun) -> None:
    """Such tasks belong to another user who added groups to the run, or Slurm has purged them."""
    run.register_array(60)
    run.register_array(70)
    squeue_command = ("squeue", "--noheader", "--array", "--states=all")
    fake_run.on(*squeue_command, "--jobs=60,70", out=task_line(2, array=60))
    for _ in range(3):
        assert [job.name for job in slurm.with_shared_cache(30.0).tasks(run)] == ["50_0", "50_1", "60_2"]
    assert len(fake_run.calls) == 2


def test_failed_slurm_query_is_cached_and_raises_again_without_second_query(
    run: RunDir, slurm: Slurm, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", err="slurm_load_jobs error: Unable to contact slurm controller", code=1)
    for _ in range(2):
        with pytest.raises(QueryError, match="Unable to contact"):
            cached_task_states(slurm, run)
    assert len(fake_run.calls) == 1


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda text: text[: len(text) // 2],
        lambda text: "",
        lambda text: "{}",
        lambda text: json.dumps([1e9, 1e9, *json.loads(text)[2:]]),  # The entry was written before a reboot.
    ],
)
def test_corrupt_or_pre_reboot_command_cache_entry_is_ignored(
    run: RunDir, slurm: Slurm, fake_run: FakeRun, corrupt: Callable[[str], str]
) -> None:
    cached_task_states(slurm, run)
    (file,) = (path for path in command_cache.CACHE_ROOT.rglob("*") if path.is_file() and not path.suffix)
    file.write_text(corrupt(file.read_text()))
    assert cached_task_states(slurm, run) == ["RUNNING", "RUNNING"]
    assert len(fake_run.calls) == 2


def test_command_cache_is_separate_per_cluster_and_ignores_directory_owned_by_another_user(
    run: RunDir, slurm: Slurm, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached_task_states(slurm, run)
    cached_task_states(Slurm(fake_run, {"SLURM_CONF": "/etc/other/slurm.conf"}), run)
    assert len(fake_run.calls) == 2
    monkeypatch.setattr("os.geteuid", lambda: 12345)
    (command_cache.CACHE_ROOT / "tft-answers-12345").mkdir()  # Another user could have created this directory.
    for _ in range(2):
        cached_task_states(slurm, run)
    assert len(fake_run.calls) == 4, "a cache directory owned by another user must not be used"


def test_slurm_query_proceeds_after_timeout_if_cache_lock_is_held(
    run: RunDir, slurm: Slurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached_task_states(slurm, run)
    (lock,) = command_cache.CACHE_ROOT.rglob("*.lock")
    monkeypatch.setattr(command_cache, "LOCK_TIMEOUT_SECONDS", 0.1)
    with command_cache.acquire_lock(lock) or pytest.fail("could not acquire the lock"):
        assert cached_task_states(slurm, run, 0.0) == ["RUNNING", "RUNNING"]


def test_slurm_is_queried_directly_if_cache_directory_is_unusable(
    run: RunDir, slurm: Slurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command_cache, "CACHE_ROOT", Path("/dev/null"))
    assert cached_task_states(slurm, run) == ["RUNNING", "RUNNING"]
