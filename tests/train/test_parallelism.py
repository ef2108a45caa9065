"""However the ranks of a replica group share a model, they learn the same from the same checkpoint."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.replica_group import ReplicaGroup, replica_group_server

pytestmark = [pytest.mark.torch, pytest.mark.timeout(600)]
LLAMA = ("--model.sizes.dim=32", "--model.sizes.n_heads=4", "--model.sizes.n_layers=4")
EXPERTS = ("--model.name=llama4", "--model.flavor=debugmodel", "--experimental.custom_import=tests.train.on_cpu")
STEPS = 3
#: Every training reads the same samples at each step, and learns at the same rate.
SAME = ("--training.global_batch_size=8", "--training.local_batch_size=4", f"--lr_scheduler.total_steps={STEPS}")
SAVES = ("--checkpoint.enable", "--checkpoint.interval=1")
MetricLoggers = dict[int, tuple[float, float]]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicaGroup]:
    with replica_group_server(tmp_path_factory.mktemp("group")) as made:
        yield made


@pytest.fixture(scope="module")
def alone(ranks: ReplicaGroup) -> MetricLoggers:
    """What one rank learns, which has the whole model."""
    return ranks.train("alone", 1, *SAME, *LLAMA, *SAVES, f"--training.steps={STEPS}", *validation(ranks, 4))


def validation(ranks: ReplicaGroup, rows: int) -> tuple[str, ...]:
    """After step 2, with four samples. (``rows``: those of each reader.)"""
    return (
        "--validation.enable",
        f"--validation.dataset_path={ranks.folder / 'data'}",
        "--validation.seq_len=16",
        "--validation.freq=2",
        "--validation.steps=1",
        f"--validation.local_batch_size={rows}",
    )


def check_same(
    ranks: ReplicaGroup, expected: MetricLoggers, name: str, count: int, *flags: str, after: str, steps: int
) -> None:
    """Check that several ranks learn the same.

    Args:
        after: training whose first checkpoint they continue.
        steps: the last one that they do.
    """
    (first,) = sorted((ranks.folder / after / "checkpoint").glob("step-*"))[:1]
    begin = (f"--checkpoint.initial_load_path={first}", "--checkpoint.no_initial_load_model_only")
    found = ranks.train(name, count, *SAME, *begin, f"--training.steps={steps}", *flags)
    assert max(found) == steps
    for step, figures in found.items():
        assert figures == pytest.approx(expected[step], rel=1e-4), f"{name}: step {step}"


def test_a_pipeline_learns_and_validates_as_one_rank(ranks: ReplicaGroup, alone: MetricLoggers) -> None:
    """In a schedule in which the first and the last stage are on the same rank."""
    pipeline = ("--parallelism.pipeline_parallel_degree=2", "--parallelism.pipeline_parallel_schedule=DualPipeV")
    more = (*validation(ranks, 2), "--checkpoint.enable")
    check_same(ranks, alone, "pipeline", 4, *LLAMA, *pipeline, *more, after="alone", steps=2)
    losses = [ranks.events(name, "validation")[0]["loss"] for name in ("pipeline", "alone")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)

    check_same(ranks, alone, "goes-on", 1, *LLAMA, after="pipeline", steps=3)


def test_ranks_begin_with_the_weights_of_one_rank(ranks: ReplicaGroup, alone: MetricLoggers) -> None:
    """On a CPU, torch would give all of them the same numbers."""
    for step, figures in ranks.train("from-the-seed", 2, *SAME, *LLAMA, "--training.steps=1").items():
        assert figures == pytest.approx(alone[step], rel=1e-4)


def test_ranks_that_share_tensors_and_a_text_learn_as_one_rank(ranks: ReplicaGroup, alone: MetricLoggers) -> None:
    degrees = ("--parallelism.tensor_parallel_degree=2", "--parallelism.context_parallel_degree=2")
    attention = "--experimental.custom_import=tests.train.on_cpu"
    check_same(ranks, alone, "tensor-context", 4, *LLAMA, *degrees, attention, after="alone", steps=STEPS)


@pytest.mark.release
def test_ranks_that_share_experts_learn_as_one_rank(ranks: ReplicaGroup) -> None:
    alone = ranks.train("experts-alone", 1, *SAME, *EXPERTS, *SAVES, f"--training.steps={STEPS}")
    experts = "--parallelism.expert_parallel_degree=2"
    check_same(ranks, alone, "experts", 2, *EXPERTS, experts, after="experts-alone", steps=STEPS)


@pytest.mark.filterwarnings("default")
@pytest.mark.usefixtures("one_rank")
def test_ranks_that_share_tensors_asynchronously_reach_the_memory_of_each_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise torch compiles the model as if `parallelism.enable_async_tensor_parallel` was off."""
    import torch.distributed as dist
    from torch.distributed import _symmetric_memory

    from launcher.train.titan.device_mesh import enable_symmetric_memory

    monkeypatch.setattr(_symmetric_memory, "_group_name_to_store", {})
    group = dist.group.WORLD
    assert group is not None
    assert not _symmetric_memory.is_symm_mem_enabled_for_group(group.group_name), "`enable_symmetric_memory` can go"

    enable_symmetric_memory(group)
    assert _symmetric_memory.is_symm_mem_enabled_for_group(group.group_name)
