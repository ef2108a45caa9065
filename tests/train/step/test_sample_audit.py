"""The tokens that real ranks train on in an elastic run cover the dataset exactly once per epoch."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest
import torch

from launcher.data import batch_schedule
from launcher.data.samples import TokenDataset
from tests.support.data_files import write_tokens
from tests.support.real_groups import RANKS, Rank, run_groups
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

SEQ_LEN = 16
#: The micro-batches of each step. One of three groups is lost in the third step.
STEP_SIZES = [3, 3, 2, 2, 2, 2]


def train_and_lose_last_group(rank: Rank) -> list[list[list[int]]]:
    """Return the samples that this rank's model received in each committed step."""
    samples_by_step: dict[int, list[list[int]]] = {}
    model = rank.components.model
    forward_backward = model.forward_backward

    def record_samples(samples: torch.Tensor, token_count: int) -> torch.Tensor:
        is_warm_up = samples.max() < 2
        if not is_warm_up:
            samples_by_step[rank.membership.manager.current_step()] += samples.tolist()
        return forward_backward(samples, token_count)

    def before_try(step: int) -> None:
        samples_by_step[step] = []
        if (rank.group, step) == (2, 2):
            rank.components.network.gloo_group.abort()
            rank.membership.leave()
            raise InterruptedError

    model.forward_backward = record_samples
    with contextlib.suppress(InterruptedError):
        rank.train(before_try)
    return [samples_by_step.get(step, []) for step in range(len(STEP_SIZES))]


def test_elastic_run_with_two_ranks_per_group_trains_on_each_sample_once(tmp_path: Path) -> None:
    tokens = list(range(sum(STEP_SIZES) * RANKS * SEQ_LEN + 1))
    write_tokens(tmp_path / "epoch" / "tokens", tokens)
    flags = [
        f"--training.dataset_path={tmp_path / 'epoch'}",
        f"--training.global_batch_size={STEP_SIZES[0] * RANKS}",
        "--training.batch_schedule=elastic",
        "--checkpoint.no_enable",
    ]

    groups = run_groups(tmp_path, train_and_lose_last_group, *flags, groups=3)

    ranks = [rank for group in groups for rank in group]
    steps = [[sample for samples in step for sample in samples] for step in zip(*ranks, strict=True)]
    assert [len(step) for step in steps] == [size * RANKS for size in STEP_SIZES]
    dataset = [tokens[first : first + SEQ_LEN + 1] for first in range(0, len(tokens) - 1, SEQ_LEN)]
    assert sorted(sample for step in steps for sample in step) == dataset


def heal_after_old_entries_were_dropped(rank):
    """Return this rank's samples by step, micro-batch and rank. The batch size changes in every step."""
    batch_schedule.MAX_ENTRIES = 4
    batch_schedule.elastic_size = lambda *_: 2 + rank.membership.manager.current_step() % 2
    batches, has_dropped = rank.components.batches, rank.folder / "has-dropped"
    samples, take = {}, batches.take
    shared_steps = []

    def take_and_record(step, number):
        (samples[step, number, rank.index],) = take(step, number).tolist()
        return take(step, number)

    def before_try(step):
        if rank.membership.manager.num_participants() == 2:
            shared_steps.append(step)
            rank.components.config.training.steps = shared_steps[0] + 4
        elif batches.schedule.dropped_shortfall:
            has_dropped.touch()
            time.sleep(0.2)

    batches.take = take_and_record
    if rank.group == 1:
        eventually(has_dropped.exists, 60, "the first group has dropped entries")
    rank.train(before_try)
    return samples


def test_group_that_heals_after_old_entries_were_dropped_continues_with_the_next_samples(tmp_path):
    flags = ["--training.global_batch_size=6", "--training.batch_schedule=elastic", "--training.steps=150"]
    source, joiner = run_groups(tmp_path, heal_after_old_entries_were_dropped, *flags, start_wait=0)
    assert all(joiner)
    read = [sample for _, sample in sorted(item for rank in (*source, *joiner) for item in rank.items())]
    assert read == TokenDataset(str(tmp_path / "data"), SEQ_LEN, 42).batch(0, len(read)).tolist()
