"""Which rank is to blame for a hang, and which one is slow."""

from __future__ import annotations

from launcher.recovery.hangs.blamed_rank import (
    CROSS_REPLICA_PREFIX,
    NCCL_SUFFIX,
    CollectiveCall,
    RankFault,
    RankSnapshot,
    StackFrame,
    WaitTarget,
    detect_hang,
    detect_slow_rank,
    find_culprit,
    summarize_stacks,
)

LOSS = StackFrame(file="/home/me/my_loss.py", line=40, function="loss")
TORCH = StackFrame(file="/opt/env/lib/python3.12/site-packages/torch/x.py", line=9, function="wait")
TRAIN = StackFrame(file="/home/me/train.py", line=7, function="<module>")


def calls(
    last: int, name: str = "all_gather", *, group: str = "0", is_open: bool = True, shape: str = ""
) -> list[CollectiveCall]:
    """Collectives up to a number, of which the last one may be open."""
    usual = [
        CollectiveCall(group=group, number=n, name="all_gather", t=float(n), done=True)
        for n in range(max(1, last - 5), last)
    ]
    return [*usual, CollectiveCall(group=group, number=last, name=name, shape=shape, t=float(last), done=not is_open)]


def waits(rank: int, node: str = "w0", last: int = 812, **more: str) -> RankSnapshot:
    return RankSnapshot(rank=rank, node=node, calls=calls(last, **more), stack=[TORCH, TRAIN])  # type: ignore[arg-type]


def test_the_rank_that_does_not_come_is_to_blame() -> None:
    sleeps = RankSnapshot(rank=5, node="worker-3", gpu=1, calls=calls(811, is_open=False), stack=[TORCH, LOSS, TRAIN])
    found = find_culprit([waits(0), waits(1), sleeps, waits(7)])
    assert found is not None
    assert found.message == "rank 5 on worker-3 did not enter all_gather 812; it is in my_loss.py:40"
    assert found.as_fields()["gpu"] == 1


def test_a_rank_that_has_called_nothing_yet_is_missed_too() -> None:
    found = find_culprit([waits(0, last=1), RankSnapshot(rank=1, node="w0", stack=[LOSS])])
    assert found is not None
    assert (found.fault, found.ranks[0].rank) == (RankFault.ABSENT, 1)


def test_who_waits_in_another_process_group_for_the_culprit_is_not_to_blame() -> None:
    """Rank 0 waits for rank 1, and rank 1 for rank 2."""
    first = RankSnapshot(rank=0, calls=calls(9, group="5"), stack=[TRAIN])
    second = RankSnapshot(rank=1, calls=[*calls(8, group="5", is_open=False), *calls(4, group="6")], stack=[TRAIN])
    third = RankSnapshot(rank=2, calls=calls(3, group="6", is_open=False), stack=[LOSS])

    found = find_culprit([first, second, third])
    assert found is not None
    assert found.message == "rank 2 did not enter all_gather 4; it is in my_loss.py:40"


def test_a_rank_for_which_other_stages_of_its_pipeline_wait_is_to_blame() -> None:
    """Rank 3 waits for rank 2, which waits for rank 0 in another stage. torch does not record that."""
    pipeline = "/lib/python3.12/site-packages/torch/distributed/pipelining/schedules.py"
    step = StackFrame(file=pipeline, line=5, function="step")
    wait = StackFrame(file=pipeline, line=9, function="_wait_batch_p2p")
    computes = RankSnapshot(rank=0, node="w0", calls=calls(4, group="3", is_open=False), stack=[LOSS, step, TRAIN])
    receive = [
        RankSnapshot(rank=rank, node="w0", calls=calls(4, group=group, is_open=False), stack=[wait, step, TRAIN])
        for rank, group in ((1, "3"), (2, "4"))
    ]
    waiting = RankSnapshot(rank=3, node="w0", calls=calls(5, group="4"), stack=[TORCH, step, TRAIN])

    found = find_culprit([computes, *receive, waiting])
    assert found is not None
    assert found.message == "rank 0 on w0 keeps the others waiting; it is in my_loss.py:40"
    assert detect_hang([computes, *receive, waiting], now=99.0, seconds=60.0) is not None


def test_a_rank_that_calls_another_collective_is_to_blame() -> None:
    found = find_culprit([waits(0), waits(1), waits(2, name="broadcast", shape="Float[4]")])
    assert found is not None
    says = "rank 2 on w0 entered broadcast 812 of Float[4] while the others entered all_gather 812; it is in train.py:7"
    assert found.message == says


def test_sizes_must_be_equal_where_all_ranks_add_up() -> None:
    some = [waits(rank, name="all_reduce", shape=f"Float[{4 + rank // 2}]") for rank in range(3)]
    found = find_culprit(some)
    assert found is not None
    assert (found.fault, found.ranks[0].rank) == (RankFault.DIFFERS, 2)
    gathered = [waits(rank, shape=f"Float[{4 + rank // 2}]") for rank in range(3)]
    assert getattr(find_culprit(gathered), "fault", None) is RankFault.ALONE


def test_other_replica_groups_are_no_reason_to_blame_a_rank_of_this_one() -> None:
    ranks = [waits(rank, group=CROSS_REPLICA_PREFIX, name="all_reduce", shape=f"Float[{rank}]") for rank in range(2)]
    found = find_culprit(ranks)
    assert found is not None
    assert found.message == "ranks 0-1 on w0 are in train.py:7"


def test_a_stopped_rank_is_named_with_what_the_others_wait_in() -> None:
    found = find_culprit([waits(0), RankSnapshot(rank=1, node="w1", trouble="is stopped", stack=[LOSS])])
    assert found is not None
    assert found.message == "rank 1 on w1 is stopped and did not enter all_gather 812; it is in my_loss.py:40"


def test_who_has_waited_until_the_time_limit_is_not_to_blame() -> None:
    gone = [RankSnapshot(rank=rank, node="w0", trouble="has ended") for rank in (0, 1)]
    sleeps = RankSnapshot(rank=2, node="w0", calls=calls(811, is_open=False), stack=[LOSS])
    for ranks in ([*gone, sleeps], [gone[0], waits(1), sleeps]):
        found = find_culprit(ranks)
        assert found is not None
        assert [rank.rank for rank in found.ranks] == [2]


def test_who_has_ended_is_to_blame_if_others_wait_for_it() -> None:
    found = find_culprit([waits(0), waits(1), RankSnapshot(rank=2, node="w0", trouble="has ended")])
    assert found is not None
    assert found.message == "rank 2 on w0 has ended and did not enter all_gather 812"


def test_without_the_flight_recorder_the_odd_one_is_named() -> None:
    waiting = [
        StackFrame(file="/lib/python3.12/site-packages/torch/distributed/x.py", line=1, function="all_reduce"),
        TRAIN,
    ]
    found = find_culprit([RankSnapshot(rank=0, stack=waiting), RankSnapshot(rank=1, stack=[LOSS, TRAIN])])
    assert found is not None
    assert found.message == "rank 1 keeps the others waiting; it is in my_loss.py:40"


def test_a_rank_that_reads_a_checkpoint_in_code_for_meetings_is_to_blame() -> None:
    reads = StackFrame(
        file="/env/site-packages/torch/distributed/checkpoint/filesystem.py", line=1, function="read_data"
    )
    found = find_culprit(
        [waits(0), RankSnapshot(rank=1, node="w0", calls=calls(811, is_open=False), stack=[reads, TRAIN])]
    )
    assert found is not None
    assert found.message == "rank 1 on w0 did not enter all_gather 812; it is in train.py:7"


def test_if_all_wait_for_another_replica_group_none_is_named_alone() -> None:
    votes = StackFrame(file="/env/site-packages/torchft/manager.py", line=1, function="should_commit")
    locked = StackFrame(file="/usr/lib/python3.12/threading.py", line=1, function="wait")
    waits_for_vote = RankSnapshot(rank=1, node="w0", seems_to_wait=WaitTarget.SOMETHING, stack=[locked, votes, LOSS])
    found = find_culprit([waits(0, group=CROSS_REPLICA_PREFIX), waits_for_vote])
    assert found is not None
    assert found.message == "ranks 0-1 on w0 are waiting, but not for each other"
    assert not found.as_fields()["line"]


def test_a_short_wait_is_no_hang() -> None:
    ranks = [waits(0), RankSnapshot(rank=1, calls=calls(811, is_open=False))]
    assert detect_hang(ranks, now=870.0, seconds=60.0) is None
    assert detect_hang(ranks, now=873.0, seconds=60.0) is not None
    assert detect_hang([waits(0), waits(1)], now=999.0, seconds=60.0) is None, "they wait for another replica group"


def late(rank: int, by: float, offset: float = 0.0) -> RankSnapshot:
    """A rank that comes late to every third collective. Its clock may be wrong."""
    times = [n + offset + (by if n % 3 == 0 else 0.0) for n in range(30)]
    calls = [CollectiveCall(group="0", number=n, name="all_reduce", t=t) for n, t in enumerate(times)]
    return RankSnapshot(rank=rank, node=f"w{rank}", calls=calls)


def test_the_slow_rank_is_found_though_clocks_differ() -> None:
    found = detect_slow_rank([late(0, 0.0), late(1, 0.9, offset=-7.0), late(2, 0.0, offset=3.0), late(3, 0.1)])
    assert found is not None
    assert found.message == "rank 1 on w1 is slow, and the others wait for it 28% of the time"
    assert detect_slow_rank([late(0, 0.0), late(1, 0.1, offset=-7.0), late(2, 0.0, offset=3.0)]) is None
    assert detect_slow_rank([late(0, 0.9)]) is None


def test_the_slow_rank_is_found_among_ranks_that_share_tensors_and_layers() -> None:
    """Rank 1 is slow. Rank 0 shares tensors with it, and so comes late to what it has in common with rank 2."""

    def rank(number: int, with_tensors: str, with_layers: str) -> RankSnapshot:
        found = []
        for n in range(30):
            delay = 0.9 if n % 3 == 0 else 0.0
            found.append(CollectiveCall(with_tensors, n, "all_reduce", t=n + (delay if number == 1 else 0.0)))
            found.append(CollectiveCall(with_layers, n, "all_gather", t=n + 0.05 + (delay if number < 2 else 0.0)))
        return RankSnapshot(rank=number, node="w0", calls=found)

    found = detect_slow_rank([rank(0, "a", "c"), rank(1, "a", "d"), rank(2, "b", "c"), rank(3, "b", "d")])

    assert found is not None
    assert [one.rank for one in found.ranks] == [1]


def over_nccl(rank: int, behind: float, reads: float = 0.0) -> RankSnapshot:
    """A rank whose program runs ahead of its GPU. It makes a step of 50 collectives every 8 s, and waits for the other
    programs only before the next step.

    Args:
        behind: seconds by which it is late after the first collective of a step.
        reads: seconds for which it then reads data before every tenth collective.
    """
    found = []
    for number in range(300):
        step, place = divmod(number, 50)
        late = behind + place // 10 * reads if place else 0.0
        found.append(CollectiveCall(f"0{NCCL_SUFFIX}", number, "_all_gather_base", t=8 * step + place / 10 + late))
    return RankSnapshot(rank=rank, node="w0", calls=found)


def test_with_nccl_a_rank_that_stays_a_little_behind_is_not_slow() -> None:
    """It is late for every collective of a step, and the others have waited for it only once."""
    usual = [over_nccl(0, 0.0), over_nccl(1, 0.01), over_nccl(2, 0.0)]
    assert detect_slow_rank([*usual, over_nccl(3, 0.1)]) is None

    found = detect_slow_rank([*usual, over_nccl(3, 0.1, reads=0.5)])
    assert found is not None
    assert [rank.rank for rank in found.ranks] == [3]


def test_ranks_in_the_same_line_are_shown_once() -> None:
    ranks = [waits(0), waits(1), RankSnapshot(rank=2, stack=[LOSS]), waits(3)]
    told = summarize_stacks(ranks, first=[ranks[2]])
    assert [(one["ranks"], one["line"]) for one in told] == [("2", "my_loss.py:40"), ("0-1, 3", "train.py:7")]
    assert told[1]["lines"][1] == "/home/me/train.py:7 in <module>"
