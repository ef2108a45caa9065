"""The model check rejects a configuration that torchtitan cannot train before the run starts, and explains the fix."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.setting_layers import resolve_settings
from launcher.preflight import torchtitan_check
from tests.support.data_files import write_tokens
from tests.support.hf_models import LLAMA_1B_CONFIG, write_model
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:DTensor")]
SMALL_LLAMA = ("--model.flavor=debugmodel", "--training.local_batch_size=4")
PIPELINE = (*SMALL_LLAMA, "--parallelism.pipeline_parallel_degree=2")
EXPERTS = ("--model.name=llama4", "--model.flavor=debugmodel")
TENSOR = "--parallelism.tensor_parallel_degree=2"
DILOCO = ("--job.custom_config_module=torchtitan.components.ft.config", "--fault_tolerance.semi_sync_method=diloco")


@pytest.fixture
def check_on_8_ranks(cpu: None) -> Iterator[Callable[..., dict[str, Any]]]:
    """Provide a function that runs the model check as one of eight ranks."""
    import torch.distributed as dist

    from launcher.train.titan.model_rules import check_model

    dist.init_process_group("fake", rank=0, world_size=8)

    def check(*flags: str, config: str = "llama3.1-8b.toml", gpu: str = "h100") -> dict[str, Any]:
        file = f"--job.config_file={REPOSITORY / 'configs' / config}"
        return check_model([file, "--debug.seed=0", *flags], RankSettings.from_env(), gpu=gpu)

    yield check
    dist.destroy_process_group()


@pytest.mark.parametrize(
    "flags",
    [
        (),
        (TENSOR, "--compile.enable", "--parallelism.enable_async_tensor_parallel"),
        (*EXPERTS, "--parallelism.expert_parallel_degree=4"),
        PIPELINE,
        (*PIPELINE, "--parallelism.pipeline_parallel_schedule=ZBVZeroBubble", "--activation_checkpoint.mode=full"),
        ("--model.converters=quantize.linear.float8", "--compile.enable"),
    ],
    ids=lambda flags: " ".join(flags) or "usual",
)
def test_model_check_accepts_valid_configurations(check_on_8_ranks: Callable[..., Any], flags: tuple[str, ...]) -> None:
    assert check_on_8_ranks(*flags)["problems"] == []


def test_model_check_estimates_throughput_for_h100_but_not_without_gpu(check_on_8_ranks: Callable[..., Any]) -> None:
    assert 9900 < check_on_8_ranks()["speed"] < 10_100, "expected the throughput of Llama 3.1 8B on an H100"
    assert check_on_8_ranks(gpu="")["speed"] == 0


@pytest.mark.release
def test_gpu_memory_estimate_is_close_to_published_h100_measurement(check_on_8_ranks: Callable[..., Any]) -> None:
    """torchtitan's developers published 82.4 GiB for this configuration, excluding the memory of CUDA and NCCL."""
    from launcher.train.models.memory_estimate import GPU_LIBRARY_BYTES

    published = ("--compile.no_enable", "--training.local_batch_size=2", "--training.global_batch_size=16")
    assert (check_on_8_ranks(*published)["gpu_memory"] - GPU_LIBRARY_BYTES) / 2**30 == pytest.approx(82.4, rel=0.03)
    assert (
        check_on_8_ranks("--activation_checkpoint.mode=full")["gpu_memory"]
        < check_on_8_ranks()["gpu_memory"]
        < 79 * 2**30
    )
    assert check_on_8_ranks(TENSOR)["gpu_memory"] == check_on_8_ranks(gpu="")["gpu_memory"] == 0, (
        "there should be no estimate for these cases"
    )


def test_compiled_8b_model_without_checkpointing_fits_h100_with_one_sample_but_not_with_two(
    check_on_8_ranks: Callable[..., Any],
) -> None:
    flags = "--compile.enable", "--activation_checkpoint.mode=none"
    one, two = (check_on_8_ranks(*flags, f"--training.local_batch_size={size}")["gpu_memory"] for size in (1, 2))
    assert 60 * 2**30 < one < 79 * 2**30 < two


def test_model_check_reports_vocabulary_size(check_on_8_ranks: Callable[..., Any]) -> None:
    assert check_on_8_ranks()["vocabulary"] == 128_256
    assert check_on_8_ranks(*SMALL_LLAMA)["vocabulary"] == 2048
    assert check_on_8_ranks(*SMALL_LLAMA, "--model.sizes.vocab_size=500")["vocabulary"] == 500


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--model.name=moe",), "unknown model.name 'moe'; choose one of deepseek_v3, "),
        (("--model.flavor=9B",), "unknown model.flavor '9B' for llama3; choose one of 405B, "),
        (
            ("--model.converters=float8",),
            "converter 'float8' in model.converters; choose from quantize.grouped_mm.float8, ",
        ),
        (("--optimizer.name=Muon",), "Muon not added. Set optimizer.name to Adam or AdamW"),
        (("--experimental.custom_import=nonsense",), "No module named 'nonsense'"),
        ((TENSOR, "--parallelism.enable_async_tensor_parallel", "--compile.no_enable"), "--compile.enable"),
        (("--parallelism.data_parallel_shard_degree=3",), "dp_shard(3) * cp(1) * tp(1) * pp(1) != WORLD_SIZE(8)"),
        (("--parallelism.data_parallel_replicate_degree=8",), "FSDP needs at least two ranks"),
        (("--parallelism.tensor_parallel_degree=8",), "FSDP needs at least two ranks"),
        ((TENSOR, "--training.seq_len=1022"), "Sequence length 1022 must be divisible"),
        ((*SMALL_LLAMA, TENSOR, "--model.sizes.n_kv_heads=1"), "must divide the model's 1 key/value heads"),
        ((*SMALL_LLAMA, "--model.sizes.n_heads=5"), "must be a multiple of twice n_heads (5)"),
        ((*SMALL_LLAMA, "--model.sizes.dim=0"), "dim must be greater than 0"),
        ((*EXPERTS, "--parallelism.expert_parallel_degree=3"), "mesh"),
        ((*PIPELINE, "--parallelism.pipeline_parallel_schedule=2F2B"), "Unknown schedule name '2F2B'"),
        ((*PIPELINE, "--training.local_batch_size=1"), "microbatches (1) must be greater than or equal to"),
        ((*PIPELINE, "--parallelism.pipeline_parallel_layers_per_stage=2"), "pipeline_parallel_layers_per_stage"),
        ((*PIPELINE, "--parallelism.pipeline_parallel_schedule=ZBVZeroBubble"), "needs --activation_checkpoint.mode"),
        ((*PIPELINE, "--model.sizes.tied_embeddings"), "tied embeddings cannot be pipelined"),
        ((*PIPELINE, "--model.name=qwen3", "--model.flavor=0.6B"), "cannot split qwen3"),
        ((*PIPELINE, "--model.flavor=debugmodel_varlen_attn"), "varlen attention, which cannot be pipelined"),
        ((*PIPELINE, "--model.converters=quantize.grouped_mm.float8"), "quantize.grouped_mm cannot be used"),
        ((*DILOCO, "--model.sizes.tied_embeddings", "--fault_tolerance.num_fragments=2"), "must be in one fragment"),
    ],
)
def test_model_check_explains_invalid_configuration_in_one_line(
    check_on_8_ranks: Callable[..., Any], flags: tuple[str, ...], message: str
) -> None:
    (problem,) = check_on_8_ranks(*flags)["problems"]
    assert message in problem
    assert "\n" not in problem


def test_model_check_requires_each_module_in_exactly_one_diloco_fragment(
    check_on_8_ranks: Callable[..., Any], tmp_path: Path
) -> None:
    """The groups would never synchronize a module that is in no fragment."""
    config = tmp_path / "c.toml"
    config.write_text(
        '[model]\nflavor = "debugmodel"\n[fault_tolerance]\nsemi_sync_method = "diloco"\n'
        'module_fqns_per_model_fragment = [["tok_embeddings", "layers.0"], ["norm", "output"]]\n'
    )
    (problem,) = check_on_8_ranks(DILOCO[0], config=str(config))["problems"]
    assert "must list each module of the model exactly once; check layers.1, layers.2" in problem


def test_model_check_rejects_gpu_only_features_on_cpu(check_on_8_ranks: Callable[..., Any]) -> None:
    for flags in (["--model.flavor=debugmodel_flex_attn"], ["--parallelism.context_parallel_degree=2"]):
        assert check_on_8_ranks(*flags)["problems"] == []
        (problem,) = check_on_8_ranks(*flags, gpu="")["problems"]
        assert "on CPU" in problem


@pytest.mark.parametrize(
    ("config", "change"),
    [
        ("llama3.2-1b.toml", {}),
        (
            "llama3.2-3b.toml",
            {"hidden_size": 3072, "num_hidden_layers": 28, "num_attention_heads": 24, "head_dim": 128},
        ),
    ],
)
def test_bundled_llama_configs_match_published_sizes_and_model_check_detects_mismatch(
    check_on_8_ranks: Callable[..., Any], tmp_path: Path, config: str, change: dict[str, Any]
) -> None:
    write_model(tmp_path, {**LLAMA_1B_CONFIG, **change})
    weights = f"--checkpoint.initial_load_path={tmp_path}"
    assert check_on_8_ranks(weights, config=config)["problems"] == []

    (problem,) = check_on_8_ranks(weights, "--model.sizes.n_layers=5", config=config)["problems"]
    assert "set these values under [model.sizes]: n_layers = " in problem


def test_host_memory_is_estimated_for_cpus_and_gpus(check_on_8_ranks: Callable[..., Any]) -> None:
    on_gpus = check_on_8_ranks(config="llama3.2-1b.toml")
    on_cpus = check_on_8_ranks(config="llama3.2-1b.toml", gpu="")
    assert on_gpus["host_memory"] > 12 * on_gpus["parameters"], "the copy for a checkpoint"
    assert on_cpus["host_memory"] > on_gpus["host_memory"] + 12 * on_gpus["parameters"], "the training state"


def test_model_check_sets_is_loaded_false_for_missing_custom_import_but_true_for_unknown_flavor(
    check_on_8_ranks: Callable[..., dict[str, Any]],
) -> None:
    assert not check_on_8_ranks("--experimental.custom_import=only_on_nodes")["is_loaded"]
    assert check_on_8_ranks("--model.flavor=9B")["is_loaded"]


@pytest.mark.release
def test_model_check_subprocess_reports_problems_and_missing_torch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = resolve_settings({"config": str(REPOSITORY / "configs" / "debug-cpu.toml"), "device": "cpu"}, {})
    (problem,) = torchtitan_check.run_model_check(settings, ["--model.flavor=9B"], 2).problems
    assert "choose one of" in problem

    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise ModuleNotFoundError('there is no torch')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert "there is no torch" in torchtitan_check.run_model_check(settings, [], 2).note


def test_custom_data_loader_is_rejected_in_a_new_run_and_wrong_document_masks_produce_a_warning(
    check_on_8_ranks: Callable[..., dict[str, Any]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    from torchtitan.protocols import train_spec

    write_tokens(tmp_path / "a", [5, 1], [5, 2])
    data = f"--training.dataset_path={tmp_path}"
    assert check_on_8_ranks(*SMALL_LLAMA, data)["note"] == ""
    spec = replace(train_spec.get_train_spec("llama3"), build_dataloader_fn=list)
    monkeypatch.setitem(train_spec._extra_train_specs, "llama3", spec)
    (problem,) = check_on_8_ranks(*SMALL_LLAMA, data)["problems"]
    assert "custom build_dataloader_fn" in problem
    resume = f"--checkpoint.initial_load_path={tmp_path}", "--checkpoint.no_initial_load_model_only"
    assert not check_on_8_ranks(*SMALL_LLAMA, data, *resume)["problems"]
    loader, mask = check_on_8_ranks("--model.flavor=debugmodel_flex_attn", data)["note"].splitlines()
    assert "ignores build_dataloader_fn in" in loader
    assert "end with another token" in mask


def test_rejection_of_larger_rope_theta_explains_how_to_extend_context(
    check_on_8_ranks: Callable[..., dict[str, Any]], tmp_path: Path
) -> None:
    flags = (f"--checkpoint.initial_load_path={tmp_path}", "--model.sizes.rope_theta=2e6", "--model.sizes.n_layers=1")
    published = {**LLAMA_1B_CONFIG, "num_hidden_layers": 1}
    write_model(tmp_path, published)
    (problem,) = check_on_8_ranks(*flags, config="llama3.2-1b.toml")["problems"]
    assert "To extend the context" in problem
    write_model(tmp_path, {**published, "rope_theta": 2e6})
    assert not check_on_8_ranks(*flags, config="llama3.2-1b.toml")["problems"]


def test_model_check_names_a_model_that_cannot_be_exported(check_on_8_ranks: Callable[..., Any]) -> None:
    dense = check_on_8_ranks("--model.sizes.n_layers=1", config="qwen3-0.6b.toml", gpu="")
    assert (dense["problems"], dense.get("export_problem"), dense["omitted_code"]) == ([], None, [])
    experts = check_on_8_ranks("--model.flavor=debugmodel_moe", config="qwen3-0.6b.toml", gpu="")
    assert experts["export_problem"].startswith("qwen3 cannot be exported: TOML configs convert only")


def test_tied_qwen3_counts_its_embeddings_once(check_on_8_ranks: Callable[..., Any]) -> None:
    result = check_on_8_ranks("--model.sizes.n_layers=1", config="qwen3-0.6b.toml", gpu="")
    assert result["parameters"] == sum(map(math.prod, result["tensors"].values()))
