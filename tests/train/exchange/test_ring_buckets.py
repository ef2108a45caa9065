"""Buckets do not change a single bit of gloo's sums."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from launcher.train.exchange.ring_buckets import RingBucket, split_into_buckets
from torch.distributed import HashStore, ProcessGroupGloo

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("members", [2, 3, 5, 8])
def test_bucketed_sums_equal_the_sums_of_single_tensors(members, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = HashStore()
    lengths = [0, 1, 7, 480, 900_001, 1_000_003, 2_700_001, *random.Random(members).sample(range(9999), 8)]

    def sum_both_ways(rank):
        group = ProcessGroupGloo(store, rank, members, timedelta(seconds=120))
        generator = torch.Generator().manual_seed(rank)
        tensors = [torch.randn(length, generator=generator) for length in lengths]
        tensors += [torch.randn(33, 5, generator=generator).bfloat16() for _ in range(2)]
        expected = [tensor.clone() for tensor in tensors]
        for tensor in expected:
            group.allreduce([tensor]).wait()

        buckets = [RingBucket(contents, members) for contents in split_into_buckets(tensors)]
        for bucket in buckets:
            group.allreduce([bucket.buffer]).wait()
            bucket.unpack()
        group.barrier().wait()
        return len(buckets), all(map(torch.equal, tensors, expected))

    with ThreadPoolExecutor(members) as threads:
        assert set(threads.map(sum_both_ways, range(members))) == {(4, True)}
