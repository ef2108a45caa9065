"""With which transport gradients travel, and when a run takes a safer one."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import astuple, replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torchft import Manager
from torchft.process_group import ProcessGroupNCCL

from launcher.common.events import read_events
from launcher.common.exit_causes import RankExit
from launcher.common.transport import OVERLAP_PROBATION_STEPS, Fallbacks, Transport
from launcher.train import quorum, reduction_tree
from launcher.train.exchange import group_network, nccl
from launcher.train.exchange.group_network import GroupNetwork, TransportAgreement
from launcher.train.quorum import StepFailedError
from launcher.train.recorder import Recorder
from launcher.train.trainer import skip_compile_on_cpu, stub_unused_packages

pytestmark = pytest.mark.torch

OVERLAP, NCCL, TCP = Transport


class Members:
    """Two replica groups, of which the other one does the same as this one. It may know more of the network."""

    member_index, num_members, store_address = 0, 2, "store"
    peer_watch: Any = None

    def __init__(self) -> None:
        self.member_ids = frozenset("ab")
        self.on_peer_lost: list[Callable[[], object]] = []
        self.others = TransportAgreement()
        self.history = Fallbacks()

    def allreduce_max(self, values: torch.Tensor, patience: timedelta | None = None) -> None:
        for numbers in astuple(self.others), (0, 0, 0, 0, *self.history.to_numbers(time.time())):
            if len(values) == len(numbers):
                values.copy_(values.maximum(torch.tensor(numbers)))


class Exchange:
    """Fails if it is told to."""

    def __init__(self) -> None:
        self.timeout = timedelta(0)
        self.fails = False
        self.overlaps = False

    def warm_up(self, *details: object) -> None: ...

    def start_step(self, *details: object) -> None: ...

    def send(self, *details: object) -> None: ...

    def finish(self) -> None:
        if self.fails:
            raise RuntimeError("unhandled system error")


@pytest.fixture
def over(monkeypatch: pytest.MonkeyPatch) -> dict[str, Exchange]:
    """The exchanges over TCP and NCCL."""
    made = {"tcp": Exchange(), "nccl": Exchange()}
    monkeypatch.setattr(group_network, "TreeAllReduce", lambda *_, over_tcp=True: made["tcp" if over_tcp else "nccl"])
    monkeypatch.setattr(nccl, "create_group", lambda patience: torch.nn.Identity())
    monkeypatch.setattr(torch.nn.Identity, "abort_in_background", lambda group: None, raising=False)
    monkeypatch.setattr(group_network, "reconfigure_with_store", lambda *_: None)
    for module in group_network, quorum:
        monkeypatch.setattr(module, "max_over_ranks", lambda *values: list(values))  # this group has one rank
    monkeypatch.setattr(group_network, "broadcast_from_rank_0", lambda find: find())
    return made


KNOWN = TransportAgreement(NCCL, NCCL, micro_batch_us=1000, tcp_sum_us=500, nccl_sum_us=100)
EARLY = replace(KNOWN, fastest=OVERLAP, transport=OVERLAP)


def group(
    wanted: str = "auto", known: TransportAgreement = KNOWN, members: Members | None = None, events: str = ""
) -> GroupNetwork:
    """A rank that knows its network."""
    others: Any = members or Members()
    recorder = Recorder(events or None, replica=0, rank=0, attempt=1)
    made = GroupNetwork(wanted, others, torch.device("cuda"), timedelta(seconds=9), recorder, compute=lambda: None)
    made.warm_up([torch.zeros(3)], groups=2)
    made.agreement = known
    return made


def step(made: GroupNetwork) -> Transport | None:
    """A new quorum, and one step in it.

    Returns:
        What has carried its gradients; None: it has failed.
    """
    try:
        made.connect(quorum.SingleGroupManager())
        made.start_step(reduction_tree.plan_layout(2, 2), 0, [torch.zeros(3)])
        made.finish()
    except (RuntimeError, StepFailedError):
        return None
    return Transport(made.agreement.transport)


@pytest.mark.parametrize(
    ("wanted", "device", "told", "begins"),
    [
        ("auto", "cuda", "OVERLAP", OVERLAP),
        ("auto", "cuda", "TCP", TCP),
        ("auto", "cpu", "OVERLAP", TCP),
        ("gloo", "cuda", "OVERLAP", TCP),
        ("nccl", "cuda", "TCP", NCCL),
    ],
)
def test_a_rank_starts_with_the_fastest_transport_that_is_allowed(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch, wanted: str, device: str, told: str, begins: Transport
) -> None:
    monkeypatch.setenv("TFT_FASTEST_TRANSPORT", told)
    members: Any = Members()
    recorder = Recorder(None, replica=0, rank=0, attempt=1)
    made = GroupNetwork(wanted, members, torch.device(device), timedelta(seconds=9), recorder, compute=lambda: None)
    assert (made.agreement.fastest, made.agreement.transport) == (begins, begins)


def test_who_joins_later_is_told(over: dict[str, Exchange]) -> None:
    members = Members()
    members.others = replace(KNOWN, transport=TCP)
    members.history = Fallbacks().after_failure(NCCL, time.time())
    made = group(known=TransportAgreement(), members=members)
    made._compute = pytest.fail  # nothing is measured again
    assert step(made) is TCP
    assert made.agreement == members.others


def test_a_group_that_has_trained_alone_knows_its_speed(over: dict[str, Exchange]) -> None:
    """So it need not compute a micro-batch when the first other group comes."""
    made = group(known=TransportAgreement())
    made.on_step_committed(0.002)
    made.negotiate()
    assert made.agreement.micro_batch_us == 2000

    made.on_step_committed(0.005)
    assert made.agreement.micro_batch_us == 2000, "all groups share out the steps by the same figures"


def test_nccl_that_does_not_work_costs_no_run(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def no_route(*_: object) -> None:
        raise RuntimeError("NCCL error in: ProcessGroupNCCL.cpp:94\nLast error:\nno route\nto host")

    monkeypatch.setattr(group_network, "reconfigure_with_store", no_route)
    made = group(known=TransportAgreement(NCCL, NCCL))
    assert [step(made) for _ in range(3)] == [None, None, TCP]
    assert "no route" in capsys.readouterr().out
    assert made._fallback_reason == "no route to host", "the monitor says why"

    over["tcp"].fails = True
    with pytest.raises(RuntimeError, match="TCP does not work"):
        group(known=TransportAgreement(TCP, TCP)).negotiate()


def test_the_ranks_of_a_node_measure_its_network_together(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch
) -> None:
    """They share it. One that is alone would find it faster than it is in a step."""
    did: list[str] = []

    def together(*values: int) -> list[int]:
        did.append("meet")
        return list(values)

    monkeypatch.setattr(group_network, "max_over_ranks", together)
    monkeypatch.setattr(group_network, "reconfigure_with_store", lambda *_: did.append("connect"))
    monkeypatch.setattr(over["nccl"], "start_step", lambda *_: did.append("sum"))
    group(known=TransportAgreement(NCCL, NCCL, micro_batch_us=1000)).negotiate()
    assert did == ["meet", "meet", "connect", "meet", *3 * ["sum", "meet"]]


def test_ranks_of_a_group_fail_together(over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch) -> None:
    """Or they would wait for each other."""
    monkeypatch.setattr(quorum, "max_over_ranks", lambda loses: [1])
    with pytest.raises(StepFailedError, match="another rank could not reach"):
        group().negotiate()


def test_nccl_has_time_for_all_gradients_on_a_slow_network(over: dict[str, Exchange]) -> None:
    """Its time limit is for all of them, and not for each message."""
    made = group(known=replace(KNOWN, nccl_sum_us=20_000_000))
    assert step(made) is NCCL
    assert over["nccl"].timeout > timedelta(seconds=40)


def test_in_a_long_step_a_slower_group_is_waited_for(over: dict[str, Exchange]) -> None:
    """Otherwise each step would fail, and with it NCCL would be given up."""
    made = group(known=replace(KNOWN, micro_batch_us=240_000_000))
    assert step(made) is NCCL
    assert over["nccl"].timeout >= timedelta(seconds=9 + 100)


def test_after_failures_the_next_safer_transport_follows(over: dict[str, Exchange]) -> None:
    made = group(known=EARLY)
    over["nccl"].fails = True
    tried = [(step(made), made.agreement.transport) for _ in range(4)]
    assert tried == [(None, OVERLAP), (None, NCCL), (None, NCCL), (TCP, TCP)]
    assert made._fallback_reason == "unhandled system error"


def test_an_isolated_failure_after_the_probation_keeps_overlap(over: dict[str, Exchange]) -> None:
    made = group(known=EARLY)
    assert all(step(made) is OVERLAP for _ in range(OVERLAP_PROBATION_STEPS))
    for follows in (OVERLAP, NCCL):
        with pytest.raises(RuntimeError):
            made.finish(RuntimeError("timed out"))
        assert step(made) is follows


def fall_back_to_tcp(over: dict[str, Exchange], members: Members | None = None) -> tuple[GroupNetwork, list[float]]:
    """Return a rank that has fallen back from overlap to TCP, and a list whose only element is its clock."""
    made, clock = group(known=EARLY, members=members), [time.time()]
    made._policy._clock = lambda: clock[0]
    over["nccl"].fails = True
    assert [step(made) for _ in range(4)] == [None, None, None, TCP]
    return made, clock


def test_overlap_returns_after_a_short_outage(over: dict[str, Exchange]) -> None:
    made, clock = fall_back_to_tcp(over)
    over["nccl"].fails = False
    clock[0] += 299
    assert not made.is_retry_due
    clock[0] += 2
    assert made.is_retry_due
    assert step(made) is OVERLAP
    assert not made.is_retry_due


def test_a_retry_that_cannot_connect_fails_no_step_and_doubles_the_backoff(over: dict[str, Exchange]) -> None:
    made, clock = fall_back_to_tcp(over)
    for backoff in (300, 600, 1200):
        clock[0] += backoff - 1
        assert not made.is_retry_due
        clock[0] += 2
        assert made.is_retry_due
        assert step(made) is TCP


def test_a_change_of_members_retries_the_faster_transport(over: dict[str, Exchange]) -> None:
    made, _ = fall_back_to_tcp(over, members := Members())
    over["nccl"].fails = False
    assert step(made) is TCP
    members.member_ids = frozenset("ac")
    assert step(made) is OVERLAP


def test_each_connection_in_a_quorum_has_its_own_rendezvous(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses: list[str] = []
    monkeypatch.setattr(group_network, "reconfigure_with_store", lambda group, address, *_: addresses.append(address))
    made = group(members=(members := Members()))
    for members.store_address in ("first", "first", "second"):
        step(made)
    assert addresses == ["first/nccl/1", "first/nccl/2", "second/nccl/1"]


def test_corruption_counts_for_good_even_if_a_member_leaves(over: dict[str, Exchange]) -> None:
    made = group(known=EARLY, members=(members := Members()))
    assert step(made) is OVERLAP
    made.handle_checksum_failure()
    members.member_ids = frozenset("ac")
    made._policy._clock = lambda: time.time() + 1e7
    assert step(made) is NCCL
    assert not made.is_retry_due


@pytest.mark.parametrize(("has_late_member", "expected"), [(True, OVERLAP), (False, NCCL)])
@pytest.mark.usefixtures("over")
def test_failure_from_a_drop_out_causes_no_fallback(has_late_member: bool, expected: Transport) -> None:
    members = Members()
    members.peer_watch = SimpleNamespace(has_late_member=has_late_member)
    network = group(known=EARLY, members=members)
    assert step(network) == OVERLAP
    with pytest.raises(RuntimeError, match="aborted"):
        network.finish(RuntimeError("aborted"))
    assert step(network) == expected


def test_a_local_error_aborts_nccl_during_the_backward_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers that were launched but not waited for have no timer, and would block the next quorum."""
    calls: list[str] = []

    def alltoall_base(*_: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    nccl_group = SimpleNamespace(alltoall_base=alltoall_base, abort_in_background=lambda: calls.append("abort"))
    monkeypatch.setattr(nccl, "create_group", lambda timeout: nccl_group)
    monkeypatch.setenv("TFT_FASTEST_TRANSPORT", "OVERLAP")
    members: Any = Members()
    recorder = Recorder(None, replica=0, rank=0, attempt=1)
    made = GroupNetwork("nccl", members, torch.device("cpu"), timedelta(seconds=9), recorder, compute=lambda: None)

    total = torch.zeros(16)
    made.start_step(reduction_tree.plan_layout(2, 2), 0, [total])
    made.send(0, total)
    assert calls == ["abort"]
    with pytest.raises(torch.OutOfMemoryError):
        made.finish()


def test_lost_groups_are_no_reason_for_a_safer_transport(over: dict[str, Exchange]) -> None:
    members = Members()
    made = group(known=EARLY, members=members)
    over["nccl"].fails = True
    for names in ("ab", "ac", "ad", "ae"):
        members.member_ids = frozenset(names)
        assert step(made) is None

    over["nccl"].fails = False
    members.member_ids = frozenset("af")
    assert step(made) is OVERLAP


def test_a_user_who_wants_nccl_keeps_it(over: dict[str, Exchange]) -> None:
    made, over["nccl"].fails = group("nccl"), True
    assert not any(step(made) for _ in range(4))
    assert made.agreement.transport == NCCL


@pytest.mark.parametrize(("known", "way"), [(EARLY, [OVERLAP, NCCL, TCP, None]), (KNOWN, [NCCL, TCP, TCP, None])])
def test_after_wrong_sums_the_next_safer_transport_follows(
    over: dict[str, Exchange], known: TransportAgreement, way: list[Transport | None]
) -> None:
    made = group(known=known)
    taken = []
    for _ in way:
        taken.append(step(made))
        try:
            made.handle_checksum_failure()
        except RankExit:
            taken[-1] = None
    assert taken == way
    assert "corrupted in transit" in made._fallback_reason


def test_what_may_crash_is_written_down_before(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A crash leaves no other trace."""
    path = tmp_path / "events"
    made = group(known=EARLY, events=str(path))
    monkeypatch.setattr(group_network, "reconfigure_with_store", lambda *_: path.rename(tmp_path / "before"))
    made.connect(quorum.SingleGroupManager())
    newest = list(read_events((tmp_path / "before").read_bytes()))[-1]
    assert (newest.kind, newest.get("groups"), newest.get("overlap")) == ("network", 2, "taken")


@pytest.mark.parametrize(
    ("known", "overlap", "given_up"),
    [
        (EARLY, "taken", []),
        (KNOWN, "off", []),
        (replace(EARLY, transport=NCCL), "given_up", ["overlap"]),
        (replace(EARLY, transport=TCP), "given_up", ["overlap", "nccl"]),
        (replace(KNOWN, transport=TCP), "off", ["nccl"]),
        (TransportAgreement(TCP, TCP), "off", []),
    ],
)
def test_the_monitor_hears_what_was_given_up(
    over: dict[str, Exchange], tmp_path: Path, known: TransportAgreement, overlap: str, given_up: list[str]
) -> None:
    made = group(known=known, events=str(tmp_path / "events"))
    made.gloo_group.num_members = 1  # the others are lost
    made.connect(quorum.SingleGroupManager())
    made._recorder.flush()
    newest = list(read_events((tmp_path / "events").read_bytes()))[-1]
    assert newest.get("groups") == 1, "nothing that it sends can crash it"
    assert newest.get("overlap") == overlap
    assert [what for what in ("overlap", "nccl") if newest.get(f"{what}_given_up")] == given_up


def test_torchfts_sums_in_8_bits_get_the_sizes_that_nccl_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[tuple[list[int], list[int]]] = []
    monkeypatch.setattr(ProcessGroupNCCL, "alltoall_base", lambda group, *details: sizes.append(details[2:4]))
    monkeypatch.setattr(nccl.SafeNcclGroup, "size", lambda group: 2)
    members = nccl.SafeNcclGroup.__new__(nccl.SafeNcclGroup)  # to make a group, torch needs a GPU
    members.alltoall_base(torch.zeros(2, 3), torch.zeros(2, 3), [], [], None)
    members.alltoall_base(torch.zeros(4), torch.zeros(4), [3, 1], [1, 3], None)
    assert sizes == [([1, 1], [1, 1]), ([3, 1], [1, 3])]


class Refuses:
    """NCCL that takes no all-reduce of more than two numbers, as the GPU has no memory left for it."""

    lengths: tuple[int, ...] = ()

    def abort_in_background(self) -> None: ...

    def allreduce(self, tensors: list[torch.Tensor], options: object) -> Any:
        self.lengths = *self.lengths, len(tensors[0])
        if len(tensors[0]) > 2:
            raise RuntimeError("NCCL error: unhandled cuda error\nLast error:\nout of memory")
        return SimpleNamespace(wait=lambda: None)


class OfTorchft(Manager):
    """torchft's manager in a quorum of two groups. It hides errors of its sums."""

    def __init__(self, group: Any) -> None:
        self._pg = group
        self._errored = None
        self._logger: Any = SimpleNamespace(exception=print)

    def wait_quorum(self) -> None: ...

    def num_participants(self) -> int:
        return 2

    def participating_rank(self) -> int:
        return 0

    def is_participating(self) -> bool:
        return True


@pytest.fixture
def averages_class(cpu: None) -> Any:
    """Imported before `over` replaces functions: its modules would keep them."""
    with stub_unused_packages(), skip_compile_on_cpu():
        from launcher.train.torchtitan_trainer import GradientAverager
    return GradientAverager


def test_torchtitans_trainer_also_takes_tcp_if_nccl_refuses_its_sums(
    averages_class: Any, over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch
) -> None:
    refuses = Refuses()
    monkeypatch.setattr(nccl, "create_group", lambda patience: refuses)
    made = group(known=KNOWN)
    averages = averages_class([torch.nn.Parameter(torch.zeros(3))], 1, made)
    for _ in range(2):
        averages.start_step(OfTorchft(refuses), 1)
        averages.flush()
        with pytest.raises(RuntimeError, match="out of memory"):
            averages.finish()
    assert step(made) is TCP
    assert made._fallback_reason == "out of memory"


def test_the_sums_of_torchft_are_tried_before_the_first_step(
    over: dict[str, Exchange], monkeypatch: pytest.MonkeyPatch
) -> None:
    """NCCL connects for each collective when it is first used."""
    refuses = Refuses()
    monkeypatch.setattr(nccl, "create_group", lambda patience: refuses)
    made = group(known=KNOWN)
    made.allreduce_sizes = [1, 3]
    assert [step(made) for _ in range(3)] == [None, None, TCP]
    assert refuses.lengths == (1, 3, 1, 3)
