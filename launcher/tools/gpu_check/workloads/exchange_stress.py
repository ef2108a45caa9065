"""Repeat the gradient exchange between two replica groups alongside FSDP traffic, and abort it during transfers."""

from __future__ import annotations

import os
import threading
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torchft.process_group import ProcessGroupGloo, ProcessGroupNCCL, reconfigure_with_store

from launcher.common.logs import ignore_errors
from launcher.common.protocol.torchft_adapter import Place
from launcher.data.step_layout import plan_layout
from launcher.tools.gpu_check.workloads.workload_types import StressPlan, StressResult
from launcher.train.exchange import nccl
from launcher.train.exchange.allreduce import NCCL_CHUNK_NUMEL, TreeAllReduce

GROUPS = 2
#: Elements of each gradient bucket in a step. NCCL selects its protocol by message size, so the sizes range from a
#: norm's weights to the largest chunk that training sends.
BUCKET_SIZES = (*[4096] * 8, 1 << 20, NCCL_CHUNK_NUMEL) * 2
SMALL_BUCKET_SIZES = (*[4096] * 9, 1 << 16) * 2
#: Width of the layer that is computed during the exchange.
LAYER_WIDTH = 2048
SMALL_LAYER_WIDTH = 64


def stress_exchange(plan: StressPlan) -> StressResult:
    """Run this rank's part of the stress test."""
    rank = StressRank(plan)
    rank.connect()
    rank.verified_step()  # Loads the libraries, which the timing excludes.

    exchanges = 0
    start = time.perf_counter()
    while exchanges < plan.exchanges and not rank.any_rank(time.perf_counter() - start > plan.phase_seconds):
        rank.verified_step()
        exchanges += len(rank.totals)
    seconds = time.perf_counter() - start

    reconnects: list[float] = []
    start = time.perf_counter()
    while len(reconnects) < plan.aborts and not rank.any_rank(time.perf_counter() - start > plan.phase_seconds):
        rank.exchange_until_aborted()
        dist.barrier(rank.all_ranks)
        aborted_at = time.perf_counter()
        rank.connect()
        rank.verified_step()
        reconnects.append(time.perf_counter() - aborted_at)

    largest_message = max(total.nbytes for total in rank.totals) // GROUPS
    return StressResult(exchanges, seconds, largest_message, len(reconnects), max(reconnects, default=0.0))


class StressRank:
    """A rank of one of the two replica groups. All ranks of both groups form one torch.distributed job."""

    def __init__(self, plan: StressPlan) -> None:
        """Join the job. On CPUs, gloo replaces NCCL."""
        self._method = plan.method
        self._timeout = timedelta(seconds=plan.timeout_seconds)
        nccl.set_connect_timeout(self._timeout)
        device = torch.device("cpu")
        if plan.device == "cuda":
            device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
            torch.accelerator.set_device_index(device.index)
        dist.init_process_group("cpu:gloo,cuda:nccl" if plan.device == "cuda" else "gloo")

        self.all_ranks: Any = dist.new_group(backend="gloo")
        group_size = dist.get_world_size() // GROUPS
        self._group_index, self._rank_in_group = divmod(dist.get_rank(), group_size)
        fsdp_groups = [dist.new_group(list(range(first, first + group_size))) for first in (0, group_size)]
        self._fsdp_group: Any = fsdp_groups[self._group_index]

        if plan.device == "cpu":
            self._peers = ProcessGroupGloo(self._timeout)
        elif plan.method == "torchft_allreduce":
            self._peers = ProcessGroupNCCL(self._timeout)
        else:
            self._peers = nccl.create_group(self._timeout)
        self._connections = self._computed_layers = 0
        self._tree = TreeAllReduce(self._peers, device, over_tcp=False)
        self._tree.overlaps = plan.method == "during_backward"
        self._tree.timeout = self._timeout

        shard_rows = (SMALL_LAYER_WIDTH if plan.is_small else LAYER_WIDTH) // group_size
        width = shard_rows * group_size
        self._layer = torch.ones(width, width, device=device)
        self._shard = torch.ones(shard_rows, width, device=device)
        sizes = SMALL_BUCKET_SIZES if plan.is_small else BUCKET_SIZES
        self.totals = [torch.zeros(size, device=device) for size in sizes]

    def connect(self) -> None:
        """Connect to the rank with the same index in the other group."""
        self._connections += 1
        store = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}/{self._rank_in_group}/{self._connections}"
        if isinstance(self._peers, nccl.SafeNcclGroup):
            probes = self.totals if self._method == "allreduce" else []
            self._peers.connect(Place(store, self._group_index, GROUPS), probes, has_lost_member=lambda: False)
        else:
            reconfigure_with_store(self._peers, store, self._group_index, GROUPS, self._timeout)

    def verified_step(self) -> None:
        """Exchange all buckets, and verify their sums."""
        self._exchange()
        # Group 0 sends the bucket's index, and group 1 sends one more.
        is_wrong = torch.stack([(total != 2 * bucket + 1).any() for bucket, total in enumerate(self.totals)])
        if wrong := [bucket for bucket, flag in enumerate(is_wrong.tolist()) if flag]:
            raise RuntimeError(f"the sums of buckets {wrong} are wrong")

    def exchange_until_aborted(self) -> None:
        """Exchange buckets until a timer simulates the loss of a group."""
        delay = self._connections * 7 % 50 * 0.002  # Each abort hits another phase of the exchange.
        is_torchft = self._method == "torchft_allreduce"
        timer = threading.Timer(delay, self._peers.abort if is_torchft else self._peers.abort_in_background)
        timer.start()
        while not self.any_rank(self._run_abortable_step()):
            pass
        timer.join()

    def _run_abortable_step(self) -> bool:
        """Exchange all buckets, and return True if the exchange failed.

        As in training, the backward pass continues after a failure. The ranks of a group detect the abort at different
        buckets, and would otherwise call different numbers of FSDP collectives.
        """
        final_layer = self._computed_layers + len(self.totals)
        has_failed = True
        with ignore_errors(Exception):  # The abort surfaces as any of torch's errors.
            self._exchange()
            has_failed = False
        while self._computed_layers < final_layer:
            self._compute_layer()
        return has_failed

    def any_rank(self, condition: bool) -> bool:
        """Return True in all ranks if ``condition`` holds in any of them. This is a collective."""
        flag = torch.tensor(int(condition))
        dist.all_reduce(flag, op=dist.ReduceOp.MAX, group=self.all_ranks)
        return bool(flag)

    def _exchange(self) -> None:
        if self._method in ("allreduce", "torchft_allreduce"):
            for bucket, total in enumerate(self.totals):
                self._compute_layer()
                self._peers.allreduce([total.fill_(bucket + self._group_index)], dist.AllreduceOptions()).wait()
            if error := self._peers.errored():
                raise error
            return

        self._tree.start_step(plan_layout(GROUPS, GROUPS), self._group_index, self.totals)
        for bucket, total in enumerate(self.totals):
            self._compute_layer()
            self._tree.send(bucket, total.fill_(bucket + self._group_index))
        self._tree.finish()

    def _compute_layer(self) -> None:
        """Imitate FSDP's backward pass through one layer."""
        dist.all_gather_into_tensor(self._layer, self._shard, group=self._fsdp_group)
        dist.reduce_scatter_tensor(self._shard, self._layer @ self._layer, group=self._fsdp_group)
        self._shard.fill_(1)
        self._computed_layers += 1
