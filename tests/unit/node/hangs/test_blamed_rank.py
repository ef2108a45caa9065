"""Tests of identifying the rank that causes a hang or a slowdown."""

from __future__ import annotations

from launcher.node.hangs.blamed_rank import (
    CROSS_REPLICA_PREFIX,
    LAUNCHER_SOURCE_DIR,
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

LOSS_FRAME = StackFrame(file="/home/me/my_loss.py", line=40, function="loss")
TORCH_FRAME = StackFrame(file="/opt/env/lib/python3.12/site-packages/torch/x.py", line=9, function="wait")
TRAIN_FRAME = StackFrame(file="/home/me/train.py", line=7, function="<module>")


def collective_calls(
    last: int, name: str = "all_gather", *, group: str = "0", is_open: bool = True, shape: str = ""
) -> list[CollectiveCall]:
    """Return the latest collective calls up to number ``last``, which may still be in progress."""
    earlier = [
        CollectiveCall(group=group, number=n, name="all_gather", t=float(n), done=True)
        for n in range(max(1, last - 5), last)
    ]
    return [*earlier, CollectiveCall(group=group, number=last, name=name, shape=shape, t=float(last), done=not is_open)]


def waiting_rank(rank: int, node: str = "w0", last: int = 812, **call_fields: str) -> RankSnapshot:
    return RankSnapshot(
        rank=rank, node=node, calls=collective_calls(last, **call_fields), stack=[TORCH_FRAME, TRAIN_FRAME]
    )  # type: ignore[arg-type]


def test_rank_that_did_not_enter_collective_is_blamed() -> None:
    sleeping_rank = RankSnapshot(
        rank=5,
        node="worker-3",
        gpu=1,
        calls=collective_calls(811, is_open=False),
        stack=[TORCH_FRAME, LOSS_FRAME, TRAIN_FRAME],
    )
    blame = find_culprit([waiting_rank(0), waiting_rank(1), sleeping_rank, waiting_rank(7)])
    assert blame is not None
    assert blame.message == "rank 5 on worker-3 did not enter all_gather 812; it is in my_loss.py:40"
    assert blame.as_event().gpu == 1


def test_rank_without_any_collective_calls_is_blamed_as_absent() -> None:
    blame = find_culprit([waiting_rank(0, last=1), RankSnapshot(rank=1, node="w0", stack=[LOSS_FRAME])])
    assert blame is not None
    assert (blame.fault, blame.ranks[0].rank) == (RankFault.ABSENT, 1)


def test_hang_is_blamed_on_last_rank_in_wait_chain_across_process_groups() -> None:
    """Rank 0 waits for rank 1, and rank 1 for rank 2."""
    first = RankSnapshot(rank=0, calls=collective_calls(9, group="5"), stack=[TRAIN_FRAME])
    second = RankSnapshot(
        rank=1,
        calls=[*collective_calls(8, group="5", is_open=False), *collective_calls(4, group="6")],
        stack=[TRAIN_FRAME],
    )
    third = RankSnapshot(rank=2, calls=collective_calls(3, group="6", is_open=False), stack=[LOSS_FRAME])

    blame = find_culprit([first, second, third])
    assert blame is not None
    assert blame.message == "rank 2 did not enter all_gather 4; it is in my_loss.py:40"


def test_rank_that_blocks_other_pipeline_stages_is_blamed() -> None:
    """Rank 3 waits for rank 2, which waits for rank 0 in another stage. torch does not record that."""
    pipeline = "/lib/python3.12/site-packages/torch/distributed/pipelining/schedules.py"
    step = StackFrame(file=pipeline, line=5, function="step")
    wait = StackFrame(file=pipeline, line=9, function="_wait_batch_p2p")
    computing_rank = RankSnapshot(
        rank=0, node="w0", calls=collective_calls(4, group="3", is_open=False), stack=[LOSS_FRAME, step, TRAIN_FRAME]
    )
    receiving_ranks = [
        RankSnapshot(
            rank=rank, node="w0", calls=collective_calls(4, group=group, is_open=False), stack=[wait, step, TRAIN_FRAME]
        )
        for rank, group in ((1, "3"), (2, "4"))
    ]
    waiting = RankSnapshot(
        rank=3, node="w0", calls=collective_calls(5, group="4"), stack=[TORCH_FRAME, step, TRAIN_FRAME]
    )

    blame = find_culprit([computing_rank, *receiving_ranks, waiting])
    assert blame is not None
    assert blame.message == "rank 0 on w0 keeps the others waiting; it is in my_loss.py:40"
    assert detect_hang([computing_rank, *receiving_ranks, waiting], now=99.0, seconds=60.0) is not None


def test_rank_that_entered_different_collective_is_blamed() -> None:
    blame = find_culprit([waiting_rank(0), waiting_rank(1), waiting_rank(2, name="broadcast", shape="Float[4]")])
    assert blame is not None
    expected = (
        "rank 2 on w0 entered broadcast 812 of Float[4] while the others entered all_gather 812; it is in train.py:7"
    )
    assert blame.message == expected


def test_shape_mismatch_is_blamed_for_all_reduce_but_not_all_gather() -> None:
    reducing = [waiting_rank(rank, name="all_reduce", shape=f"Float[{4 + rank // 2}]") for rank in range(3)]
    blame = find_culprit(reducing)
    assert blame is not None
    assert (blame.fault, blame.ranks[0].rank) == (RankFault.DIFFERS, 2)
    gathering = [waiting_rank(rank, shape=f"Float[{4 + rank // 2}]") for rank in range(3)]
    assert getattr(find_culprit(gathering), "fault", None) is RankFault.ALONE


def test_shape_mismatch_in_cross_replica_collective_blames_no_single_rank() -> None:
    ranks = [
        waiting_rank(rank, group=CROSS_REPLICA_PREFIX, name="all_reduce", shape=f"Float[{rank}]") for rank in range(2)
    ]
    blame = find_culprit(ranks)
    assert blame is not None
    assert blame.message == "ranks 0-1 on w0 are in train.py:7"


def test_suspended_rank_is_blamed_for_hang_and_message_names_missed_collective() -> None:
    blame = find_culprit([waiting_rank(0), RankSnapshot(rank=1, node="w1", trouble="is stopped", stack=[LOSS_FRAME])])
    assert blame is not None
    assert blame.message == "rank 1 on w1 is stopped and did not enter all_gather 812; it is in my_loss.py:40"


def test_live_rank_that_missed_collective_is_blamed_instead_of_ranks_that_exited() -> None:
    exited = [RankSnapshot(rank=rank, node="w0", trouble="has ended") for rank in (0, 1)]
    sleeping_rank = RankSnapshot(rank=2, node="w0", calls=collective_calls(811, is_open=False), stack=[LOSS_FRAME])
    for ranks in ([*exited, sleeping_rank], [exited[0], waiting_rank(1), sleeping_rank]):
        blame = find_culprit(ranks)
        assert blame is not None
        assert [rank.rank for rank in blame.ranks] == [2]


def test_exited_rank_is_blamed_if_other_ranks_wait_for_it() -> None:
    blame = find_culprit([waiting_rank(0), waiting_rank(1), RankSnapshot(rank=2, node="w0", trouble="has ended")])
    assert blame is not None
    assert blame.message == "rank 2 on w0 has ended and did not enter all_gather 812"


def test_rank_outside_distributed_code_is_blamed_without_flight_recorder() -> None:
    waiting = [
        StackFrame(file="/lib/python3.12/site-packages/torch/distributed/x.py", line=1, function="all_reduce"),
        TRAIN_FRAME,
    ]
    blame = find_culprit([RankSnapshot(rank=0, stack=waiting), RankSnapshot(rank=1, stack=[LOSS_FRAME, TRAIN_FRAME])])
    assert blame is not None
    assert blame.message == "rank 1 keeps the others waiting; it is in my_loss.py:40"


def test_rank_that_waits_in_the_commit_vote_is_not_blamed_without_flight_recorder() -> None:
    vote = StackFrame(file=f"{LAUNCHER_SOURCE_DIR}train/quorum/collectives.py", line=87, function="<lambda>")
    blame = find_culprit([RankSnapshot(rank=0, stack=[vote]), RankSnapshot(rank=1, stack=[LOSS_FRAME, TRAIN_FRAME])])
    assert blame is not None
    assert blame.message == "rank 1 keeps the others waiting; it is in my_loss.py:40"


def test_rank_reading_checkpoint_inside_torch_distributed_is_blamed_for_hang() -> None:
    read_frame = StackFrame(
        file="/env/site-packages/torch/distributed/checkpoint/filesystem.py", line=1, function="read_data"
    )
    blame = find_culprit(
        [
            waiting_rank(0),
            RankSnapshot(
                rank=1, node="w0", calls=collective_calls(811, is_open=False), stack=[read_frame, TRAIN_FRAME]
            ),
        ]
    )
    assert blame is not None
    assert blame.message == "rank 1 on w0 did not enter all_gather 812; it is in train.py:7"


def test_no_single_rank_is_blamed_if_all_wait_for_another_replica_group() -> None:
    votes = StackFrame(file="/env/site-packages/torchft/manager.py", line=1, function="should_commit")
    locked = StackFrame(file="/usr/lib/python3.12/threading.py", line=1, function="wait")
    waits_for_vote = RankSnapshot(
        rank=1, node="w0", seems_to_wait=WaitTarget.SOMETHING, stack=[locked, votes, LOSS_FRAME]
    )
    blame = find_culprit([waiting_rank(0, group=CROSS_REPLICA_PREFIX), waits_for_vote])
    assert blame is not None
    assert blame.message == "ranks 0-1 on w0 are waiting, but not for each other"
    assert not blame.as_event().line


def test_detect_hang_reports_wait_longer_than_timeout_unless_all_ranks_are_waiting() -> None:
    ranks = [waiting_rank(0), RankSnapshot(rank=1, calls=collective_calls(811, is_open=False))]
    assert detect_hang(ranks, now=870.0, seconds=60.0) is None
    assert detect_hang(ranks, now=873.0, seconds=60.0) is not None
    assert detect_hang([waiting_rank(0), waiting_rank(1)], now=999.0, seconds=60.0) is None, (
        "they wait for another replica group"
    )


def late_rank(rank: int, delay: float, offset: float = 0.0) -> RankSnapshot:
    """Return a rank that enters every third collective ``delay`` seconds late, with a clock ``offset``."""
    times = [n + offset + (delay if n % 3 == 0 else 0.0) for n in range(30)]
    calls = [CollectiveCall(group="0", number=n, name="all_reduce", t=t) for n, t in enumerate(times)]
    return RankSnapshot(rank=rank, node=f"w{rank}", calls=calls)


def test_slow_rank_is_detected_despite_clock_offsets() -> None:
    blame = detect_slow_rank(
        [late_rank(0, 0.0), late_rank(1, 0.9, offset=-7.0), late_rank(2, 0.0, offset=3.0), late_rank(3, 0.1)]
    )
    assert blame is not None
    assert blame.message == "rank 1 on w1 is slow, and the others wait for it 28% of the time"
    assert detect_slow_rank([late_rank(0, 0.0), late_rank(1, 0.1, offset=-7.0), late_rank(2, 0.0, offset=3.0)]) is None
    assert detect_slow_rank([late_rank(0, 0.9)]) is None


def test_slow_rank_is_blamed_instead_of_tensor_parallel_peer_that_it_delays() -> None:
    """Rank 1 is slow. It delays its tensor-parallel peer, rank 0, which then delays rank 2 in another group."""

    def rank(number: int, tensor_group: str, shard_group: str) -> RankSnapshot:
        calls = []
        for n in range(30):
            delay = 0.9 if n % 3 == 0 else 0.0
            calls.append(CollectiveCall(tensor_group, n, "all_reduce", t=n + (delay if number == 1 else 0.0)))
            calls.append(CollectiveCall(shard_group, n, "all_gather", t=n + 0.05 + (delay if number < 2 else 0.0)))
        return RankSnapshot(rank=number, node="w0", calls=calls)

    blame = detect_slow_rank([rank(0, "a", "c"), rank(1, "a", "d"), rank(2, "b", "c"), rank(3, "b", "d")])

    assert blame is not None
    assert [entry.rank for entry in blame.ranks] == [1]


def nccl_rank(rank: int, behind: float, reads: float = 0.0) -> RankSnapshot:
    """Return a rank whose CPU runs ahead of its GPU, and waits for the other ranks only between steps.

    Each step takes 8 s and has 50 collectives.

    Args:
        behind: Seconds by which the rank lags after the first collective of a step.
        reads: Seconds for which the rank reads data before every tenth collective.
    """
    calls = []
    for number in range(300):
        step, index = divmod(number, 50)
        late = behind + index // 10 * reads if index else 0.0
        calls.append(CollectiveCall(f"0{NCCL_SUFFIX}", number, "_all_gather_base", t=8 * step + index / 10 + late))
    return RankSnapshot(rank=rank, node="w0", calls=calls)


def test_nccl_rank_is_reported_as_slow_for_growing_lag_but_not_for_constant_lag() -> None:
    """The rank is late for every collective of a step, but the other ranks wait for it only once."""
    healthy = [nccl_rank(0, 0.0), nccl_rank(1, 0.01), nccl_rank(2, 0.0)]
    assert detect_slow_rank([*healthy, nccl_rank(3, 0.1)]) is None

    blame = detect_slow_rank([*healthy, nccl_rank(3, 0.1, reads=0.5)])
    assert blame is not None
    assert [rank.rank for rank in blame.ranks] == [3]


def test_summarize_stacks_groups_ranks_at_same_line() -> None:
    ranks = [waiting_rank(0), waiting_rank(1), RankSnapshot(rank=2, stack=[LOSS_FRAME]), waiting_rank(3)]
    summary = summarize_stacks(ranks, first=[ranks[2]])
    assert [(entry["ranks"], entry["line"]) for entry in summary] == [("2", "my_loss.py:40"), ("0-1, 3", "train.py:7")]
    assert summary[1]["lines"][1] == "/home/me/train.py:7 in <module>"


def test_no_rank_is_singled_out_without_records_if_ranks_wait_on_different_lines() -> None:
    """Rank 5 waits for its data loader. The others spin while they wait for their GPUs, so they look busy."""
    spinning = [RankSnapshot(rank=rank, stack=[LOSS_FRAME]) for rank in range(5)]
    loading = RankSnapshot(rank=5, stack=[TRAIN_FRAME], seems_to_wait=WaitTarget.SOMETHING)
    in_store = RankSnapshot(rank=6, stack=[TORCH_FRAME], seems_to_wait=WaitTarget.OTHERS)
    for ranks in ([*spinning, loading], [*spinning, loading, in_store]):
        blame = find_culprit(ranks)
        assert blame is not None
        assert (blame.fault, blame.ranks) == (RankFault.ALONE, ranks)
