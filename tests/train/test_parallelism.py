"""Each kind of parallelism within a replica group gives the same training result from the same checkpoint."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.replica_group import ReplicaGroup, replica_group_server

pytestmark = [pytest.mark.torch, pytest.mark.timeout(600)]
LLAMA = ("--model.sizes.dim=32", "--model.sizes.n_heads=4", "--model.sizes.n_layers=4")
EXPERTS = ("--model.name=llama4", "--model.flavor=debugmodel", "--experimental.custom_import=tests.train.on_cpu")
STEPS = 3
#: Gives every run the same samples and learning rate at each step.
COMMON_FLAGS = (
    "--training.global_batch_size=8",
    "--training.local_batch_size=4",
    f"--lr_scheduler.total_steps={STEPS}",
)
SAVES = ("--checkpoint.enable", "--checkpoint.interval=1")
MetricsByStep = dict[int, tuple[float, float]]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicaGroup]:
    with replica_group_server(tmp_path_factory.mktemp("group")) as group:
        yield group


@pytest.fixture(scope="module")
def single_rank_metrics(ranks: ReplicaGroup) -> MetricsByStep:
    """Return the metrics of a single rank that trains the entire model."""
    return ranks.train(
        "alone", 1, *COMMON_FLAGS, *LLAMA, *SAVES, f"--training.steps={STEPS}", *validation_flags(ranks, 4)
    )


def validation_flags(ranks: ReplicaGroup, rows: int) -> tuple[str, ...]:
    """Return the flags that validate four samples after step 2, with ``rows`` samples for each data reader."""
    return (
        "--validation.enable",
        f"--validation.dataset_path={ranks.folder / 'data'}",
        "--validation.seq_len=16",
        "--validation.freq=2",
        "--validation.steps=1",
        f"--validation.local_batch_size={rows}",
    )


def assert_same_metrics(
    ranks: ReplicaGroup, expected: MetricsByStep, name: str, count: int, *flags: str, after: str, steps: int
) -> None:
    """Train up to step ``steps`` on ``count`` ranks, and compare the metrics with ``expected``.

    Training resumes from the first checkpoint of the run named ``after``.
    """
    (first,) = sorted((ranks.folder / after / "checkpoint").glob("step-*"))[:1]
    resume_flags = (f"--checkpoint.initial_load_path={first}", "--checkpoint.no_initial_load_model_only")
    actual = ranks.train(name, count, *COMMON_FLAGS, *resume_flags, f"--training.steps={steps}", *flags)
    assert max(actual) == steps
    for step, metrics in actual.items():
        assert metrics == pytest.approx(expected[step], rel=1e-4), f"{name}: step {step}"


def test_pipeline_parallelism_matches_single_rank(ranks: ReplicaGroup, single_rank_metrics: MetricsByStep) -> None:
    """The schedule places the first and the last stage on the same rank."""
    pipeline = ("--parallelism.pipeline_parallel_degree=2", "--parallelism.pipeline_parallel_schedule=DualPipeV")
    more = (*validation_flags(ranks, 2), "--checkpoint.enable")
    assert_same_metrics(ranks, single_rank_metrics, "pipeline", 4, *LLAMA, *pipeline, *more, after="alone", steps=2)
    losses = [ranks.events(name, "validation")[0]["loss"] for name in ("pipeline", "alone")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)

    assert_same_metrics(ranks, single_rank_metrics, "goes-on", 1, *LLAMA, after="pipeline", steps=3)


def test_first_step_from_seed_gives_same_metrics_on_two_sharded_ranks_as_on_single_rank(
    ranks: ReplicaGroup, single_rank_metrics: MetricsByStep
) -> None:
    """On CPU, torch would give all ranks the same random numbers."""
    for step, metrics in ranks.train("from-the-seed", 2, *COMMON_FLAGS, *LLAMA, "--training.steps=1").items():
        assert metrics == pytest.approx(single_rank_metrics[step], rel=1e-4)


@pytest.mark.release
def test_tensor_and_context_parallelism_match_single_rank(
    ranks: ReplicaGroup, single_rank_metrics: MetricsByStep
) -> None:
    degrees = ("--parallelism.tensor_parallel_degree=2", "--parallelism.context_parallel_degree=2")
    attention = "--experimental.custom_import=tests.train.on_cpu"
    assert_same_metrics(
        ranks, single_rank_metrics, "tensor-context", 4, *LLAMA, *degrees, attention, after="alone", steps=STEPS
    )


@pytest.mark.release
def test_expert_parallelism_matches_single_rank(ranks: ReplicaGroup) -> None:
    alone = ranks.train("experts-alone", 1, *COMMON_FLAGS, *EXPERTS, *SAVES, f"--training.steps={STEPS}")
    experts = "--parallelism.expert_parallel_degree=2"
    assert_same_metrics(ranks, alone, "experts", 2, *EXPERTS, experts, after="experts-alone", steps=STEPS)


@pytest.mark.filterwarnings("default")
@pytest.mark.usefixtures("one_rank")
def test_enable_symmetric_memory_enables_it_for_group_that_lacks_it_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise torch 2.13 compiles the model as if `parallelism.enable_async_tensor_parallel` was off."""
    import torch.distributed as dist
    from torch.distributed import _symmetric_memory

    from launcher.train.titan.device_mesh import enable_symmetric_memory

    monkeypatch.setattr(_symmetric_memory, "_group_name_to_store", {})
    group = dist.group.WORLD
    assert group is not None

    enable_symmetric_memory(group)
    assert group.group_name in _symmetric_memory._group_name_to_store, "torch 2.13 enables only these groups"
