"""With each method, a group that leaves saves the weights that would be lost with it."""

import signal
import threading
from types import SimpleNamespace

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import append_events, read_events
from launcher.common.events.event_types import CommitEvent, ExitEvent, LeaveEvent, ProgressEvent
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.run.directory import RunDir
from launcher.run.training_plan import SEMI_SYNC
from launcher.train.checkpoint import AsyncCheckpointer
from launcher.train.step import other_groups, token_reader
from tests.support.fake_sleep import replace_sleep
from tests.support.quorum import FakeManager, FakePeers
from tests.support.short_training import METHOD_FLAGS

pytestmark = [
    pytest.mark.torch,
    pytest.mark.usefixtures("one_rank"),
    pytest.mark.filterwarnings("default"),
    pytest.mark.parametrize("method", METHOD_FLAGS),
]
HOUR = 3600


@pytest.fixture
def group(trainer, monkeypatch, method):
    """A trainer that saves every four steps."""
    from launcher.train.extras import semi_sync
    from launcher.train.membership.membership import Membership

    flags = ("--training.steps=40", "--training.global_batch_size=2", "--checkpoint.enable", "--checkpoint.interval=4")
    if method == "hsdp":
        return trainer(*flags)

    monkeypatch.setattr(Membership, "_create_manager", lambda self: FakeManager())
    enabled = ("--fault_tolerance.enable", "--fault_tolerance.group_size=1")
    instance = trainer(*flags, *enabled, *METHOD_FLAGS[method], build=semi_sync.build_trainer)
    instance.membership._process_group = FakePeers()
    return instance


@pytest.fixture
def slow_disk(monkeypatch):
    """Complete a save only once the trainer has waited 20 virtual hours for it."""
    disk = SimpleNamespace(waited=0.0, is_done=threading.Event())
    write, wait = AsyncCheckpointer._try_write, AsyncCheckpointer.wait

    def write_slowly(*arguments):
        assert disk.is_done.wait(100)
        return write(*arguments)

    def wait_virtually(saver, seconds):
        disk.waited += seconds
        if disk.waited >= 20 * HOUR:
            disk.is_done.set()
            wait(saver, 60)
            disk.is_done.clear()
            disk.waited = 0.0

    monkeypatch.setattr(AsyncCheckpointer, "_try_write", write_slowly)
    monkeypatch.setattr(AsyncCheckpointer, "wait", wait_virtually)
    threads = set(threading.enumerate())
    yield
    disk.is_done.set()
    for thread in set(threading.enumerate()) - threads:
        if "_write_with_retries" in thread.name:  # It needs the process group, which is destroyed next.
            thread.join(60)


def after_step(group, step, action):
    original = group.sync.after_step

    def run_action(completed):
        original(completed)
        if completed == step:
            action()

    group.sync.after_step = run_action


def saved_steps(folder):
    return [step for step, _ in list_checkpoints(folder / "run" / "checkpoint")]


@pytest.mark.parametrize("last_step", [8, 10], ids=["at a skipped save", "between syncs"])
def test_last_group_leaves_one_step_after_sigterm_and_outlasts_a_slow_save(group, slow_disk, tmp_path, last_step):
    after_step(group, last_step - 1, lambda: signal.raise_signal(signal.SIGTERM))

    group.run()

    events = read_events((tmp_path / "run.jsonl").read_bytes())
    assert [event.step for event in events if isinstance(event, LeaveEvent)] == [last_step]
    assert saved_steps(tmp_path) == [4, last_step]


@pytest.mark.parametrize(("first_steps", "must_save"), [((1, 5), True), ((1, 11), False)], ids=["behind", "one ahead"])
def test_group_that_loses_its_mount_saves_unless_a_training_group_is_ahead(
    group, slow_disk, tmp_path, monkeypatch, method, first_steps, must_save
):
    logs = RunDir(tmp_path)
    steps = dict(enumerate(first_steps, 1))

    def record_step(replica, step):
        logs.log(replica, "out").touch()
        if method in SEMI_SYNC:
            append_events(logs.events(replica), ProgressEvent(t=step, titan_step=step))
        count = step // 4 if method in SEMI_SYNC else step - 1
        append_events(logs.events(replica), CommitEvent(t=step, step=count, committed=True))

    def train_others(seconds):
        if seconds == other_groups.POLL_INTERVAL_SECONDS:
            for replica in steps:
                record_step(replica, steps[replica])
                steps[replica] += 1

    def lose_mount():
        (tmp_path / "data" / "tokens.bin").unlink()
        group.batches.read(10, 0)

    for lost_replica in (3, 4, 5):  # These groups were ahead. Only the first one could record its exit.
        record_step(lost_replica, 10 + lost_replica)
    append_events(logs.events(3), ExitEvent(code=1, reason="killed"))
    if method in SEMI_SYNC:  # The third member of a sync normally leaves the save to the first two.
        group.membership.manager.groups, group.membership.manager.rank = 3, 2
    monkeypatch.setattr(token_reader, "READ_TIMEOUT_SECONDS", -1.0)
    replace_sleep(monkeypatch, train_others)
    after_step(group, 10, lose_mount)

    with pytest.raises(RankExit) as stop:
        group.run()

    assert stop.value.exit_info.cause is Cause.UNFIT_NODE
    latest_state = 8 if method == "diloco" else 10
    assert saved_steps(tmp_path)[-1:] == ([latest_state] if must_save else [])


def become_third_member(group, method, monkeypatch):
    if method in SEMI_SYNC:
        group.membership.manager.groups, group.membership.manager.rank = 3, 2
    else:  # A share of the batch would need real peers, so the group trains alone until it leaves.
        manager = group.membership.manager
        monkeypatch.setattr(manager, "shutdown", lambda wait: setattr(manager, "participating_rank", lambda: 2))


@pytest.mark.parametrize("is_saved_by_first", [False, True], ids=["only holder", "first group saves"])
def test_third_group_without_data_saves_unless_the_first_does(group, tmp_path, monkeypatch, method, is_saved_by_first):
    def lose_data():
        if is_saved_by_first:
            monkeypatch.setattr(group.shutdown.saves, "latest_step", lambda: 8 if method in SEMI_SYNC else 10)
        (tmp_path / "data" / "tokens.bin").unlink()
        group.batches.read(10, 0)

    become_third_member(group, method, monkeypatch)
    monkeypatch.setattr(token_reader, "READ_TIMEOUT_SECONDS", -1.0)
    monkeypatch.setattr("launcher.train.step.save_schedule.LAST_GROUP_TIMEOUT_SECONDS", -1.0)
    after_step(group, 10, lose_data)

    with pytest.raises(RankExit):
        group.run()

    latest_state = 8 if method == "diloco" else 10
    assert (latest_state in saved_steps(tmp_path)) != is_saved_by_first


def test_third_group_of_a_cancelled_run_saves_if_it_is_cut_off(group, tmp_path, monkeypatch, method):
    become_third_member(group, method, monkeypatch)
    monkeypatch.setattr("launcher.train.extras.semi_sync.run_is_cancelled", lambda settings: True)
    after_step(group, 10, group.membership.cut_off)

    group.run()

    assert saved_steps(tmp_path)[-1] == (8 if method == "diloco" else 10)
