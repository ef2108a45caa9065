"""The sum of a step's messages, over real gloo groups whose members are threads or processes."""

from __future__ import annotations

import contextlib
import pickle
import socket
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from multiprocessing.connection import Connection

import pytest
import torch
import torch.distributed as dist

from launcher.common.system import wait_until
from launcher.train.quorum.collectives import CommitVote
from launcher.train.quorum.message_sum import sum_words
from tests.support.exchange import MESSAGE_TIMEOUT_SECONDS, join_gloo_group, member_processes, receive_result
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 9])
def test_all_members_get_the_wrapped_sum_but_not_before_the_last_member_has_started(size: int) -> None:
    store = dist.HashStore()
    messages = torch.randint(-(2**63), 2**63 - 1, (2, size, 5), generator=torch.Generator().manual_seed(size))

    def connect(member: int) -> dist.ProcessGroupGloo:
        return dist.ProcessGroupGloo(store, member, size, timedelta(seconds=30))

    def add(group: dist.ProcessGroupGloo, words: torch.Tensor) -> torch.Tensor:
        return sum_words(words[group.rank()], group, lambda: group.barrier().wait())

    with ThreadPoolExecutor(size) as pool:
        groups = list(pool.map(connect, range(size)))
        for words, late in zip(messages, (groups[0], groups[-1]), strict=True):
            expected = words.sum(dim=0).tolist()
            early = [pool.submit(add, group, words) for group in groups if group is not late]
            assert not wait(early, timeout=0.02).done
            totals = [add(late, words), *(each.result() for each in early)]
            assert [total.tolist() for total in totals] == [expected] * size


def stall_after_barrier(pipe: Connection, store: str, rank: int, world: int, is_interrupted: bool) -> None:
    members = join_gloo_group(store, rank, world)
    if rank == 1:
        members.barrier(dist.BarrierOptions()).wait()
    else:
        members.message_timeout = lambda: timedelta(seconds=100 if is_interrupted else 0.3)
        message = torch.tensor([5])
        with ThreadPoolExecutor() as pool:
            result = pool.submit(members.sum_message, message)
            if is_interrupted:
                time.sleep(0.2)
                assert wait_until(lambda: members.is_waiting, MESSAGE_TIMEOUT_SECONDS)
                members.interrupt()
            error = result.exception(MESSAGE_TIMEOUT_SECONDS - 1)
        pipe.send((isinstance(error, RuntimeError), message.tolist()))
    pipe.recv()


@pytest.mark.parametrize("is_interrupted", [True, False])
def test_sum_with_a_member_that_stalls_after_the_barrier_ends_on_interrupt_or_timeout(is_interrupted: bool) -> None:
    with member_processes(2, stall_after_barrier, is_interrupted) as pipes:
        assert receive_result(pipes[0]) == (True, [5])


def break_sends_after_barrier(pipe: Connection, store: str, rank: int, world: int) -> None:
    """Member 0 receives both messages, but its own fail with EPIPE before gloo has noticed a closed connection."""
    members = join_gloo_group(store, rank, world)

    def barrier() -> None:
        members.barrier(dist.BarrierOptions()).wait()
        for connection in members._connections:
            connection.shutdown(socket.SHUT_WR)

    if rank == 0:
        pipe.send(sum_words(torch.tensor([5]), members.parent, barrier, timedelta(seconds=100)).tolist())
    else:
        with contextlib.suppress(RuntimeError):
            members.sum_message(torch.tensor([rank]))
    pipe.recv()


def test_sum_does_not_wait_for_a_send_to_a_closed_connection() -> None:
    with member_processes(3, break_sends_after_barrier) as pipes:
        assert receive_result(pipes[0]) == [8]


def test_message_that_exceeds_the_socket_buffer_arrives_intact_after_its_sender_has_returned() -> None:
    store = dist.HashStore()

    def add(member: int) -> tuple[dist.ProcessGroupGloo, list[int]]:
        group = dist.ProcessGroupGloo(store, member, 3, timedelta(seconds=30))
        words = torch.full((2**21,), member + 1)
        total = sum_words(words, group, lambda: group.barrier().wait())
        values = [int(total[0]), int(total[-1])]
        total[-1] = words[-1] = 0
        return group, values

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(add, range(3)))
    assert [values for _, values in results] == [[6, 6]] * 3


def vote_twice(rank: int) -> tuple[list[bool], list[int]]:
    results = [CommitVote().cast(agrees) for agrees in (True, rank != 2)]
    entries = pickle.loads(torch._C._distributed_c10d._dump_fr_trace())["entries"]
    return results, [entry["collective_seq_id"] for entry in entries if not entry["is_p2p"]]  # as the launcher does


def test_votes_have_the_same_flight_recorder_numbers_on_ranks_that_send_different_numbers_of_messages() -> None:
    """The launcher compares these numbers to identify a hung rank."""
    assert run_on_ranks(3, vote_twice) == [([True, False], [1, 2])] * 3
