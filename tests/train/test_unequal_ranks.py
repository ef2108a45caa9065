"""The ranks of real replica groups act together, although only one of them sees a fault, a signal or a file."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import shutil
import signal
import threading
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.protocol.deadline import MAX_DROP_OUTS
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.jobs.final_save import FinalSave
from launcher.run.directory import RunDir
from launcher.train import checkpoint
from launcher.train.exchange import state_copy
from launcher.train.gradients.shards import local_shard
from launcher.train.membership import heal
from launcher.train.quorum import manager
from tests.support.rank_processes import run_on_ranks
from tests.support.real_groups import STEPS, Rank, run_groups
from tests.support.runs import MANIFEST
from tests.support.short_training import METHOD_FLAGS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def saved_steps(folder: Path) -> list[int]:
    return sorted(step for step, _ in list_checkpoints(folder / "checkpoint"))


def train_without_faults(rank: Rank) -> str:
    rank.train()
    assert rank.components.timer.latest.seconds_per_micro_batch > 0, "deadlines depend on the measured compute time"
    return rank.state_hash()


def test_groups_with_different_shares_clip_by_the_norm_of_the_total_gradient(tmp_path: Path) -> None:
    clipping = "--training.max_norm=0.01"
    (alone,) = run_groups(tmp_path / "one", train_without_faults, clipping, groups=1)
    assert run_groups(tmp_path / "two", train_without_faults, clipping) == [alone, alone]


def overflow_last_shard_in_second_step(rank: Rank) -> dict[int, str]:
    hashes = {}

    def overflow(gradient: torch.Tensor) -> torch.Tensor:
        gradient = gradient.clone()
        if rank.membership.manager.current_step() == 1:
            gradient[-1] = math.inf
        return gradient

    def hook_unsharded_weight(module: torch.nn.Module, *_: object) -> None:
        module.weight.register_hook(overflow)

    rank.components.model.module.norm.register_forward_pre_hook(hook_unsharded_weight)
    rank.train(lambda step: hashes.update({step: rank.state_hash()}))
    return hashes


def test_all_ranks_skip_step_whose_gradient_is_non_finite_in_one_shard(tmp_path: Path) -> None:
    (ranks,) = run_groups(tmp_path, overflow_last_shard_in_second_step, groups=1, max_skipped_steps=1)
    for hashes in ranks:
        assert hashes[0] != hashes[1] == hashes[2] != hashes[3]


def lose_source_after_heal_and_cancel(rank: Rank) -> tuple[int, str]:
    message_bytes = 1 << 16
    surplus = torch.full((rank.index * heal.MESSAGES_PER_ROUND * message_bytes + 1,), float(rank.group))
    rank.components.model.add_state({}, [surplus])
    has_trained = rank.folder / "has-trained"

    def before_try(step: int) -> None:
        if rank.membership.manager.num_participants() == 1:
            if step > 0:
                has_trained.touch()
                time.sleep(0.2)
        elif rank.group == 0:
            eventually(lambda: len(list(rank.folder.glob("healed.*"))) == 2, 60, "both ranks have healed")
            rank.components.network.gloo_group.abort()
            raise InterruptedError
        else:
            (rank.folder / f"healed.{rank.index}").touch()
            if rank.index == 0:
                rank.see_cancellation()
            else:
                signal.raise_signal(signal.SIGTERM)

    if rank.group == 1:
        eventually(has_trained.exists, 60, "the first group has trained alone")
    with patch.object(state_copy, "MESSAGE_BYTES", message_bytes), contextlib.suppress(InterruptedError):
        rank.train(before_try)
    return rank.membership.manager.current_step(), rank.state_hash()


def test_group_heals_unequal_shards_and_saves_them_if_its_source_is_lost_before_a_commit(tmp_path: Path) -> None:
    source, joiner = run_groups(tmp_path, lose_source_after_heal_and_cancel, "--training.steps=150", start_wait=0)
    assert joiner == source
    step, _ = source[0]
    assert saved_steps(tmp_path) == [step]


def drop_out_once_per_step_and_then_always(rank: Rank) -> tuple[Cause | None, int, int]:
    """Return the cause of the rank's exit, its number of steps, and its drop-outs in the step after those."""
    drop_outs = Counter[int]()

    def before_try(step: int) -> None:
        is_late = step > 0 and (step > MAX_DROP_OUTS or not drop_outs[step])
        if rank.group == 0 or not is_late:
            return
        drop_outs[step] += 1
        assert drop_outs[step] <= MAX_DROP_OUTS, "the slow group does not move"
        if rank.index == 1:
            # Other weights make the group heal, as it does if the other group has trained on without it.
            local_shard(next(rank.components.model.parameters())).detach().add_(1)
            peers = rank.components.network.gloo_group.peer_watch
            peers.has_dropped_out = True
            peers.disconnect()

    try:
        return None, rank.train(before_try), 0
    except RankExit as error:
        rank.components.network.gloo_group.abort()
        rank.membership.leave()
        step = rank.membership.manager.current_step()
        return error.exit_info.cause, step, drop_outs[step]


def test_group_moves_only_if_a_rank_keeps_dropping_out_without_a_commit(tmp_path: Path) -> None:
    healthy, slow = run_groups(tmp_path, drop_out_once_per_step_and_then_always)
    assert slow == [(Cause.UNFIT_NODE, MAX_DROP_OUTS + 1, MAX_DROP_OUTS)] * 2
    assert healthy == [(None, STEPS, 0)] * 2


def signal_last_rank_in_second_step(rank: Rank) -> int:
    def before_try(step: int) -> None:
        if (rank.group, rank.index, step) == (1, 1, 1):
            signal.raise_signal(signal.SIGTERM)

    return rank.train(before_try)


def test_signal_to_one_rank_stops_only_its_group(tmp_path: Path) -> None:
    assert run_groups(tmp_path, signal_last_rank_in_second_step) == [[STEPS, STEPS], [2, 2]]
    assert saved_steps(tmp_path) == [STEPS]


def cancel_at_different_steps_on_a_full_disk(rank: Rank) -> int:
    """Only the second rank's writes fail, until the oldest checkpoint is deleted."""
    parts = rank.components
    parts.recorder.attach_to_torchft()
    fsync = os.fsync

    def fsync_at_quota(descriptor: int) -> None:
        if rank.index == 1 and len(saved_steps(rank.folder)) >= 2:
            raise OSError(errno.EDQUOT, "")
        fsync(descriptor)

    def before_try(step: int) -> None:
        parts.saves.wait(60)
        if step == 10 - 2 * rank.group:
            eventually(lambda: saved_steps(rank.folder) == [4, 8], 60, "the scheduled saves")
            if rank.index == 0:
                rank.see_cancellation()
            else:
                signal.raise_signal(signal.SIGTERM)

    with patch.object(os, "fsync", fsync_at_quota):
        steps = rank.train(before_try)
    parts.recorder.flush()
    return steps


@pytest.mark.parametrize(("method", "last_step"), [("hsdp", 9), ("local-sgd", 11), ("diloco", 11)])
def test_cancellation_saves_the_latest_step_of_any_group(tmp_path: Path, method: str, last_step: int) -> None:
    flags = ["--training.steps=40", "--checkpoint.interval=4", "--checkpoint.keep_latest_k=2", *METHOD_FLAGS[method]]
    flags += ["--fault_tolerance.group_size=2", "--fault_tolerance.process_group=gloo"]
    assert run_groups(tmp_path, cancel_at_different_steps_on_a_full_disk, *flags) == [[last_step] * 2] * 2
    assert saved_steps(tmp_path) == [8, last_step]

    run = RunDir(tmp_path)
    run.create(replace(MANIFEST, method=method, sync_every=1 if method == "hsdp" else 4))
    assert not FinalSave(run, [0, 1]).unsaved_step()
    shutil.rmtree(run.checkpoints / f"step-{last_step}")
    assert FinalSave(run, [0, 1]).unsaved_step() == last_step


def save_with_errors_of_each_rank(folder: Path, index: int) -> list[str]:
    """Fail writes in torch's extra writer threads, whose errors torch does not pass to the other ranks."""
    saver = checkpoint.AsyncCheckpointer(folder / "checkpoint", 0, {}, RankSettings())
    state = {f"model.{index}.{name}": torch.ones(1000) for name in ("weight", "bias")}
    problems = []
    saver.record_event = lambda event: problems.append(event.problem)
    checkpoint.MAX_FILE_BYTES = 5000
    checkpoint.MAX_SAVE_TRIES = 1

    def fsync(code: int, has_failed: threading.Event, descriptor: int) -> None:
        if code and threading.current_thread() is not saver._writer:
            has_failed.set()
            raise OSError(code, "")
        assert not code or has_failed.wait(30)

    for step, codes in enumerate([(0, 0), (0, errno.EIO), (errno.EIO, errno.EDQUOT), (0, 0)], 1):
        with patch.object(os, "fsync", partial(fsync, codes[index], threading.Event())):
            assert saver.save(step, state)
            saver.wait(30)
    return problems


def test_ranks_agree_on_the_write_error_of_any_of_them(tmp_path: Path) -> None:
    problems, _ = run_on_ranks(2, partial(save_with_errors_of_each_rank, tmp_path))
    assert problems == ["", "[Errno 5] Input/output error", "[Errno 122] Disk quota exceeded", ""]
    assert sorted(os.listdir(tmp_path / "checkpoint")) == ["step-1", "step-4"]


def signal_last_rank_during_quorum_request(rank: Rank) -> bool:
    start_quorum = manager.TrainerManager.start_quorum

    def signal_and_start(self: manager.TrainerManager, **options: int) -> None:
        if rank.index == 1:
            signal.raise_signal(signal.SIGTERM)
        start_quorum(self, **options)

    with (
        patch.object(manager, "LAST_QUORUM_WAIT_SECONDS", 0.0),
        patch.object(manager.TrainerManager, "start_quorum", signal_and_start),
    ):
        rank.train()
    return rank.membership.is_cut_off


def test_all_ranks_stop_waiting_for_a_quorum_if_one_must_leave(tmp_path: Path) -> None:
    assert run_groups(tmp_path, signal_last_rank_during_quorum_request, groups=1, min_quorum=2) == [[True, True]]
    assert saved_steps(tmp_path) == []
