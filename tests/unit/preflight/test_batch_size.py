"""The batch size that ``--micro-batches-per-group`` sets, and the replacement of a shipped size that does not fit."""

from __future__ import annotations

import tomllib
from types import SimpleNamespace

import pytest

from launcher.common.errors import UsageError
from launcher.preflight.batch_size import SHIPPED_BATCH_SIZES, DerivedBatchSize, derive_batch_size
from launcher.preflight.checks import check_training
from launcher.settings import resolve_settings
from tests.support.paths import REPOSITORY

LLAMA = str(REPOSITORY / "configs" / "llama3.1-8b.toml")


def derive(batch: int = 64, tensor_parallel: int = 1, resumes: bool = False, **options: object) -> DerivedBatchSize:
    config = SimpleNamespace(
        training=SimpleNamespace(global_batch_size=batch, local_batch_size=1),
        parallelism=SimpleNamespace(
            tensor_parallel_degree=tensor_parallel, context_parallel_degree=1, pipeline_parallel_degree=1
        ),
        checkpoint=SimpleNamespace(initial_load_path="step-10" if resumes else "", initial_load_model_only=False),
    )
    return derive_batch_size(resolve_settings({"config": LLAMA, **options}, {}), config)


def flag(samples: int) -> tuple[str]:
    return (f"--training.global_batch_size={samples}",)


def test_the_table_lists_every_shipped_config() -> None:
    configs = {path.name: tomllib.loads(path.read_text()) for path in (REPOSITORY / "configs").glob("*.toml")}
    assert {name: each["training"]["global_batch_size"] for name, each in configs.items()} == SHIPPED_BATCH_SIZES


def test_the_setting_multiplies_groups_and_data_parallel_ranks() -> None:
    assert derive(replicas=6, micro_batches_per_group=2) == DerivedBatchSize(flag(96))
    assert derive(replicas=3, micro_batches_per_group=1, nodes_per_replica=2, tensor_parallel=4).flags == flag(12)


@pytest.mark.parametrize("replicas", range(1, 9))
def test_a_shipped_batch_that_works_is_kept(replicas: int) -> None:
    assert derive(replicas=replicas) == DerivedBatchSize()


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"replicas": 9}, 72),
        ({"replicas": 16}, 128),
        ({"replicas": 4, "up_to": 14}, 128),
        ({"replicas": 2, "nodes_per_replica": 3}, 48),
        ({"replicas": 2, "gpus_per_node": 6}, 60),
        ({"replicas": 3, "trainer": "torchtitan"}, 72),
    ],
)
def test_a_shipped_batch_that_would_be_rejected_is_replaced_with_a_note(options: dict[str, int], samples: int) -> None:
    derived = derive(**options)
    assert derived.flags == flag(samples)
    assert f"which gives {samples} samples per step" in derived.messages[0]


def test_a_batch_size_that_the_user_chose_is_never_replaced() -> None:
    assert derive(replicas=16, batch=32) == DerivedBatchSize()
    assert derive(replicas=16, config="mine.toml") == DerivedBatchSize()
    assert derive(replicas=16, flags=["--training.global-batch-size", "64"]) == DerivedBatchSize()


def test_a_resumed_run_keeps_its_batch_size() -> None:
    assert derive(replicas=16, resumes=True) == DerivedBatchSize()
    derived = derive(replicas=3, resumes=True, micro_batches_per_group=2, flags=flag(96))
    assert not derived.flags
    assert "a resumed run keeps its batch size" in derived.messages[0]


def test_the_setting_and_the_flag_exclude_each_other() -> None:
    with pytest.raises(UsageError, match=r"micro_batches_per_group \(command line\) both set the batch size"):
        derive(replicas=2, micro_batches_per_group=2, flags=list(flag(64)))


@pytest.mark.parametrize("degree", [0, 3])
def test_invalid_parallelism_is_left_to_its_own_check(degree: int) -> None:
    assert derive(replicas=16, tensor_parallel=degree) == DerivedBatchSize()


def test_the_plan_stores_the_derived_batch_size_and_warns_about_idle_gpus() -> None:
    sixteen, six = (
        check_training(resolve_settings({"config": LLAMA, "replicas": groups}, {}), needs_data=False)
        for groups in (16, 6)
    )
    assert (sixteen.micro_batches, sixteen.samples_per_step) == (16, 128)
    assert flag(128)[0] in sixteen.flags
    assert "uses --micro-batches-per-group 1" in sixteen.messages[0]
    assert six.micro_batches == 8
    assert any(line.startswith("warning: 33% of the GPU time is idle") for line in six.messages)
