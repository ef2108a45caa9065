"""The batch size that ``--micro-batches-per-group`` sets, and the replacement of a shipped size that does not fit."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.errors import UsageError
from launcher.config.setting_layers import resolve_settings
from launcher.preflight.batch_size import SHIPPED_BATCH_SIZES, DerivedBatchSize, derive_batch_size
from launcher.preflight.checks import check_training
from tests.support.paths import REPOSITORY
from tests.support.resumes import set_up, submit

LLAMA_CONFIG = str(REPOSITORY / "configs" / "llama3.1-8b.toml")


def derive(batch: int = 64, tensor_parallel: int = 1, resumes: bool = False, **options: object) -> DerivedBatchSize:
    config = SimpleNamespace(
        training=SimpleNamespace(global_batch_size=batch, local_batch_size=1, fit_batch_to_groups=False, tokens=""),
        parallelism=SimpleNamespace(
            tensor_parallel_degree=tensor_parallel, context_parallel_degree=1, pipeline_parallel_degree=1
        ),
        checkpoint=SimpleNamespace(initial_load_path="step-10" if resumes else "", initial_load_model_only=False),
    )
    return derive_batch_size(resolve_settings({"config": LLAMA_CONFIG, **options}, {}), config)


def batch_size_flags(samples: int) -> tuple[str]:
    return (f"--training.global_batch_size={samples}",)


def test_shipped_batch_sizes_table_matches_shipped_configs() -> None:
    configs = {path.name: tomllib.loads(path.read_text()) for path in (REPOSITORY / "configs").glob("*.toml")}
    assert {name: config["training"]["global_batch_size"] for name, config in configs.items()} == SHIPPED_BATCH_SIZES


@pytest.mark.parametrize(
    ("options", "samples", "schedule"),
    [
        ({"replicas": 2}, 64, "fixed"),
        ({"replicas": 6}, 48, "fixed"),
        ({"replicas": 6, "batch_schedule": "elastic"}, 48, "elastic"),
        ({"replicas": 6, "micro_batches_per_group": 0}, 64, "fixed"),
        ({"replicas": 6, "micro_batches_per_group": 2}, 96, "fixed"),
        ({"replicas": 6, "flags": ["--training.global_batch_size=128"]}, 128, "fixed"),
    ],
)
def test_copy_of_fast_config_fits_its_batch_to_the_array_unless_overridden(tmp_path, options, samples, schedule):
    config = tmp_path / "mine.toml"
    config.write_text((REPOSITORY / "configs" / "llama3.1-8b-fast.toml").read_text())
    plan = check_training(resolve_settings({"config": str(config), **options}, {}), needs_data=False)
    assert (plan.samples_per_step, plan.batch_schedule) == (samples, schedule)


def test_fast_config_differs_from_the_default_only_in_fitting_the_batch():
    default, fast = (
        tomllib.loads(Path(name).read_text())
        for name in (LLAMA_CONFIG, LLAMA_CONFIG.replace("8b.toml", "8b-fast.toml"))
    )
    default["job"]["description"] = fast["job"]["description"]
    default["training"]["fit_batch_to_groups"] = True
    assert fast == default


def test_global_batch_size_is_derived_from_micro_batches_per_group_and_data_parallel_ranks() -> None:
    assert derive(replicas=6, micro_batches_per_group=2) == DerivedBatchSize(batch_size_flags(96))
    assert derive(
        replicas=3, micro_batches_per_group=1, nodes_per_replica=2, tensor_parallel=4
    ).flags == batch_size_flags(12)


@pytest.mark.parametrize("replicas", range(1, 9))
def test_batch_size_of_shipped_config_is_kept_for_up_to_eight_groups(replicas: int) -> None:
    assert derive(replicas=replicas) == DerivedBatchSize()


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"replicas": 9}, 72),
        ({"replicas": 16}, 128),
        ({"replicas": 4, "up_to": 14}, 128),
        ({"replicas": 2, "nodes_per_replica": 3}, 48),
        ({"replicas": 2, "gpus_per_node": 6}, 60),
    ],
)
def test_shipped_batch_size_is_replaced_with_a_message_if_it_cannot_be_split_across_the_groups(
    options: dict[str, int], samples: int
) -> None:
    derived = derive(**options)
    assert derived.flags == batch_size_flags(samples)
    assert f"which gives {samples} samples per step" in derived.messages[0]


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"replicas": 3}, 72),
        ({"replicas": 5}, 80),
        ({"replicas": 6}, 48),
        ({"replicas": 7}, 56),
        ({"replicas": 64}, 512),
        ({"replicas": 7, "up_to": 8}, 112),
        ({"replicas": 3, "batch": -1}, 72),
        ({"replicas": 3, "batch": 100, "config": "mine.toml"}, 96),
        ({"replicas": 3, "batch": 512}, 480),  # Shares of 21 and 22 have too many parts to be even.
    ],
)
def test_auto_chooses_the_closest_batch_size_that_uses_all_gpus(options: dict[str, int], samples: int) -> None:
    derived = derive(micro_batches_per_group="auto", **options)
    assert derived.flags == batch_size_flags(samples)
    assert f"which gives {samples} samples per step" in derived.messages[0]


@pytest.mark.parametrize(("batch", "ending"), [(64, "reads 88% as many tokens"), (0, "are unchanged")])
def test_auto_reports_its_effect_on_the_tokens(batch: int, ending: str) -> None:
    assert derive(replicas=7, batch=batch, micro_batches_per_group="auto").messages[0].endswith(ending)


def test_auto_keeps_a_batch_size_that_fits_and_that_of_a_resumed_run() -> None:
    assert derive(replicas=4, micro_batches_per_group="auto") == DerivedBatchSize()
    assert not derive(replicas=7, resumes=True, micro_batches_per_group="auto").flags


@pytest.mark.parametrize("value", ["-1", "automatic", "1.5"])
def test_invalid_micro_batches_per_group_gets_one_error(value: str) -> None:
    with pytest.raises(UsageError, match=rf"^\$TFT_MICRO_BATCHES_PER_GROUP.*`auto` or a whole number.*'{value}'$"):
        resolve_settings({}, {"TFT_MICRO_BATCHES_PER_GROUP": value})


def test_user_defined_batch_size_is_kept_even_if_too_small_for_the_number_of_groups() -> None:
    assert derive(replicas=16, batch=32) == DerivedBatchSize()
    assert derive(replicas=16, config="mine.toml") == DerivedBatchSize()
    assert derive(replicas=16, flags=["--training.global-batch-size", "64"]) == DerivedBatchSize()


def test_resumed_run_keeps_its_batch_size() -> None:
    assert derive(replicas=16, resumes=True) == DerivedBatchSize()
    derived = derive(replicas=3, resumes=True, micro_batches_per_group=2, flags=batch_size_flags(96))
    assert not derived.flags
    assert "a resumed run keeps its batch size" in derived.messages[0]


def test_setting_both_micro_batches_per_group_and_global_batch_size_flag_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"micro_batches_per_group \(command line\) both set the batch size"):
        derive(replicas=2, micro_batches_per_group=2, flags=list(batch_size_flags(64)))


@pytest.mark.parametrize("degree", [0, 3])
def test_batch_size_is_not_derived_if_parallelism_is_invalid(degree: int) -> None:
    assert derive(replicas=16, tensor_parallel=degree) == DerivedBatchSize()


def test_preflight_stores_derived_batch_size_and_warns_about_idle_gpus() -> None:
    sixteen_groups, six_groups = (
        check_training(resolve_settings({"config": LLAMA_CONFIG, "replicas": groups}, {}), needs_data=False)
        for groups in (16, 6)
    )
    assert (sixteen_groups.micro_batches, sixteen_groups.samples_per_step) == (16, 128)
    assert batch_size_flags(128)[0] in sixteen_groups.flags
    assert "uses --micro-batches-per-group 1" in sixteen_groups.messages[0]
    assert six_groups.micro_batches == 8
    assert any(line.startswith("suggestion: 33% of the GPU time is idle") for line in six_groups.log_lines)


@pytest.fixture
def stopped_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Provide the name of a run with a checkpoint and a fixed batch of four micro-batches."""
    set_up(tmp_path, monkeypatch)
    run = submit(replicas=4)
    run.save(10)
    return run.name


@pytest.mark.parametrize(("replicas", "samples"), [(2, 4), (3, 3), (7, 7)])
def test_resumed_elastic_run_fits_auto_batch_to_its_new_groups(stopped_run: str, replicas: int, samples: int) -> None:
    elastic = submit(resume=stopped_run, batch_schedule="elastic")
    resumed = submit(resume=elastic.name, replicas=replicas, micro_batches_per_group="auto")

    assert resumed.run.manifest().samples_per_step == samples
    assert ("training.global_batch_size" in resumed.text) == (samples != 4)
    assert resumed.samples(11, 11) == elastic.samples(11, 12)[:samples]


@pytest.mark.parametrize(("schedule", "share"), [("fixed", "auto"), ("fixed", 1), ("fixed", 0), ("elastic", 1)])
def test_advice_for_resume_on_too_many_groups_works(stopped_run: str, schedule: str, share: int | str) -> None:
    options = {"resume": stopped_run, "replicas": 7, "batch_schedule": schedule, "micro_batches_per_group": share}
    with pytest.raises(UsageError, match="for 7 replica groups") as error:
        submit(**options)
    (flag,) = re.findall(r"`(--\S+)`", str(error.value))
    assert submit(flag, **options).run.manifest().micro_batches == 7


def test_batch_size_flag_of_a_resume_takes_precedence_over_auto(stopped_run: str) -> None:
    options = {"replicas": 3, "batch_schedule": "elastic", "micro_batches_per_group": "auto"}
    resumed = submit(*batch_size_flags(4), resume=stopped_run, **options)
    assert resumed.run.manifest().samples_per_step == 4
    assert "--micro-batches-per-group has no effect" in resumed.text
