"""Finds silent data corruption (SDC): GPUs that return wrong results without an error, which would spoil the model.

Now and then all replica groups compute the same micro-batch. On healthy GPUs they get the same gradients. If they do
not, `launcher/train/sdc_verdict.py` decides what follows.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from typing import Any

import torch
import torch.distributed as dist

from launcher.common.exit_causes import Cause, RankExit, format_reason
from launcher.train.injected_faults import WRONG_GRADIENTS
from launcher.train.quorum import StepFailedError, sum_over_groups
from launcher.train.recorder import Recorder
from launcher.train.sdc_verdict import NONE, GradientDigests, SdcHistory, decide_verdict

#: Bits that are kept of a number that stands for gradients: those of 2**15 ranks can be added up.
DIGEST_BITS = 48
#: Computes a micro-batch of a step, and returns a number that stands for the gradients of this rank. For a drill, one
#: of them is made wrong first.
GradientDigestFn = Callable[[int, bool], int]


class SdcCheck:
    """Compares the gradients of this replica group with those of the others. All ranks of the group take part."""

    def __init__(self, device: torch.device, recorder: Recorder, *, is_deterministic: bool) -> None:
        self._recorder = recorder
        # Other kernels give healthy GPUs different gradients, too.
        is_possible = is_deterministic or device.type == "cpu"
        self._interval_steps = int(os.environ["TFT_COMPARE_EVERY"]) if is_possible else 0
        """Steps between two comparisons; 0: there are none. Each costs a micro-batch."""
        self._latest_check = -1, -1
        """Of the newest comparison: its quorum, and its step divided by `_interval_steps`."""
        self._history = SdcHistory()
        self.join_step = 0
        """Step at which this group has joined the run."""

        self._inject_corruption = False
        signal.signal(WRONG_GRADIENTS, self._on_drill_signal)

    def _on_drill_signal(self, *_: object) -> None:
        """A drill: from the next comparison on, the gradients of this rank are wrong."""
        self._inject_corruption = True

    def run_if_due(self, manager: Any, step: int, gradient: GradientDigestFn) -> None:
        """Compare, if it is time: after some steps, and in each new quorum. Raises a StepFailedError if a group is
        wrong: it ends, and the others begin the step again without it."""
        if manager.num_participants() < 2 or not self._interval_steps:
            return
        now = manager._quorum_id, step // self._interval_steps
        if now != self._latest_check:
            self._compare(manager, step, gradient)
            self._latest_check = now

    def _compare(self, manager: Any, step: int, gradient: GradientDigestFn) -> None:
        members = self._sync_history(manager)
        if self._history.is_disabled:
            return

        def compute() -> list[int]:
            """A number of each group, which stands for its gradients."""
            own = self._reduce_digest(gradient(step, self._inject_corruption))
            return [number for (number,) in self._all_gather(manager, own)]

        first = compute()
        if len(set(first)) == 1:
            if self._history.moved_replica in (replica for replica, _ in members):
                self._history = replace(self._history, moved_replica=NONE)
            return

        second = compute()
        answers = [
            GradientDigests(replica=replica, join_step=joined, first=one, second=other)
            for (replica, joined), one, other in zip(members, first, second, strict=True)
        ]
        self._handle_mismatch(manager, step, answers)

    def _handle_mismatch(self, manager: Any, step: int, answers: Sequence[GradientDigests]) -> None:
        """Do what follows from different gradients."""
        verdict = decide_verdict(answers, self._history, step)
        if self._recorder.replica in verdict.suspects:
            raise RankExit(format_reason(Cause.UNFIT_NODE, f"{verdict.reason} (step {step + 1})"), Cause.UNFIT_NODE)

        if verdict.suspects:
            doubted = step if verdict.is_uncertain else self._history.uncertain_move_step
            self._history = SdcHistory(moved_replica=min(verdict.suspects), uncertain_move_step=doubted)
            manager.report_error(RuntimeError(f"{verdict.reason} (step {step + 1})"))
            raise StepFailedError

        self._history = replace(self._history, is_disabled=True)
        if self._recorder.rank == 0:
            self._recorder.record("comparison", step=step, off=verdict.reason)
            print(f"GPUs are not compared any more: {verdict.reason}", flush=True)

    # -- between the ranks ------------------------------------------------------------------

    def _sync_history(self, manager: Any) -> list[tuple[int, int]]:
        """Tell groups that have started since what earlier comparisons have led to. Returns the number of each group,
        and the step at which it has joined."""
        gathered = self._all_gather(manager, self._recorder.replica, self.join_step, *astuple(self._history))
        replicas, joined, is_off, moved, doubted = zip(*gathered, strict=True)
        self._history = SdcHistory(
            is_disabled=bool(max(is_off)), moved_replica=max(moved), uncertain_move_step=max(doubted)
        )
        return list(zip(replicas, joined, strict=True))

    def _reduce_digest(self, of_rank: int) -> int:
        """One number for the gradients of all ranks of this group: they must decide the same."""
        total = torch.tensor(of_rank % 2**DIGEST_BITS)
        dist.all_reduce(total)
        return int(total)

    def _all_gather(self, manager: Any, *own: int) -> list[list[int]]:
        """Tell the other groups some numbers, and return those of each group."""
        gathered = torch.zeros(manager.num_participants(), len(own), dtype=torch.int64)
        gathered[manager.participating_rank()] = torch.tensor(own)
        sum_over_groups(manager, gathered)
        numbers: list[list[int]] = gathered.tolist()
        return numbers
