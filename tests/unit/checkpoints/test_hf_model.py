"""Tests of validating Hugging Face weights before a run starts from them."""

from __future__ import annotations

import copy
import itertools
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from launcher.checkpoints import hf_model
from launcher.checkpoints.hf_model import weights_path_hint
from launcher.common.errors import UsageError
from launcher.config import titan_config
from tests.support.hf_models import LLAMA_1B_CONFIG, ROPE, llama_weight_shapes, write_model

ROPE_PARAMETERS = {"rope_type": "llama3", "rope_theta": 500000.0, **ROPE}
NEW_FORMAT_CONFIG = {**LLAMA_1B_CONFIG, "rope_theta": None, "rope_scaling": None, "rope_parameters": ROPE_PARAMETERS}


def compatibility_problem(folder: Path, hf_config: Mapping[str, Any]) -> str | None:
    """Return why the weights in the folder do not fit a model with this config, or None if they fit."""
    return hf_model.compatibility_problem(
        folder, hf_model.sizes_from_hf_config(hf_config), llama_weight_shapes(hf_config)
    )


@pytest.mark.parametrize("hf_config", [LLAMA_1B_CONFIG, NEW_FORMAT_CONFIG], ids=["published", "newer"])
def test_hf_weights_are_compatible_with_model_of_same_sizes(tmp_path: Path, hf_config: Mapping[str, Any]) -> None:
    write_model(tmp_path, hf_config)
    sizes = hf_model.sizes_from_hf_config(LLAMA_1B_CONFIG)
    assert compatibility_problem(tmp_path, LLAMA_1B_CONFIG) is None
    assert hf_model.sizes_from_hf_config(hf_model.hf_config_from_sizes(sizes)) == sizes


def test_hf_weights_with_different_sizes_are_rejected_with_differences(tmp_path: Path) -> None:
    write_model(tmp_path, LLAMA_1B_CONFIG)
    problem = compatibility_problem(
        tmp_path, {**LLAMA_1B_CONFIG, "num_hidden_layers": 32, "tie_word_embeddings": False}
    )
    assert "does not match the configured sizes: n_layers 16 instead of 32" in problem
    assert "set these values under [model.sizes]: n_layers = 16, tied_embeddings = true" in problem


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"model_type": "mistral"}, "the model type is mistral, but only Llama and dense Qwen3 are supported"),
        ({"attention_bias": True}, "uses attention_bias, which torchtitan's model does not support"),
        ({"head_dim": 128}, "head_dim is 128, but torchtitan's Llama requires 64"),
        ({"rope_scaling": {"type": "linear", "factor": 2.0}}, "unsupported RoPE scaling linear"),
        ({"hidden_act": "gelu"}, "the activation is gelu"),
        ({"num_attention_heads": 0}, "contains a size that is not a positive number"),
        ({"hidden_size": "2048"}, "contains a size that is not a positive number"),
        ({"num_hidden_layers": -1}, "invalid num_hidden_layers: -1"),
        ({"intermediate_size": 1.5}, "invalid intermediate_size: 1.5"),
        ({"vocab_size": "128256"}, "invalid vocab_size: '128256'"),
        ({"rms_norm_eps": float("nan")}, "invalid rms_norm_eps: nan"),
        ({"tie_word_embeddings": "false"}, "invalid tie_word_embeddings: 'false'"),
    ],
)
def test_sizes_from_hf_config_rejects_unsupported_or_invalid_values(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        hf_model.sizes_from_hf_config({**LLAMA_1B_CONFIG, **change})


def sizes_of_transformers(config):
    from transformers import LlamaConfig

    parsed = LlamaConfig.from_dict(copy.deepcopy(config))
    parsed.standardize_rope_params()  # The model does this again before it computes the frequencies.
    rope = parsed.rope_parameters
    scaling = {"rope_factor": 1.0}
    if rope["rope_type"] == "llama3":
        scaling = {name: rope[key] for name, key in hf_model.HF_ROPE_SCALING_KEYS.items()}
    sizes = {name: getattr(parsed, key) for name, key in hf_model.HF_SIZE_KEYS.items()}
    return {**sizes, **scaling, "rope_theta": rope["rope_theta"]}


WITHOUT_ROPE = {key: value for key, value in LLAMA_1B_CONFIG.items() if not key.startswith("rope_")}
SCALING = LLAMA_1B_CONFIG["rope_scaling"]
WITHOUT_LENGTH = {key: value for key, value in SCALING.items() if key != "original_max_position_embeddings"}
UNSCALED = {"rope_type": "default", "rope_theta": 5e5}


@pytest.mark.parametrize(
    "rope",
    [
        {},
        {"rope_theta": 500000, "rope_scaling": None},
        {"rope_theta": 5e5, "rope_scaling": SCALING},
        {"rope_theta": 5e5, "rope_scaling": {"type": "llama3", **ROPE}},
        {"rope_parameters": UNSCALED},
        {"rope_parameters": ROPE_PARAMETERS},
        {"rope_theta": 5e5, "rope_parameters": SCALING},
        {"rope_scaling": ROPE_PARAMETERS},
        {"rope_theta": 5e5, "rope_parameters": UNSCALED, "rope_scaling": SCALING},
        {"rope_theta": 5e5, "rope_parameters": ROPE_PARAMETERS, "rope_scaling": SCALING},
        {"rope_scaling": WITHOUT_LENGTH, "max_position_embeddings": 4096, "partial_rotary_factor": 1.0},
        {"rope_scaling": WITHOUT_LENGTH, "original_max_position_embeddings": 512},
    ],
)
@pytest.mark.parametrize("omitted", ["", "num_key_value_heads", "rms_norm_eps", "tie_word_embeddings", "head_dim"])
def test_consistent_config_has_the_sizes_that_transformers_reads(rope, omitted):
    config = {key: value for key, value in WITHOUT_ROPE.items() if key != omitted} | rope
    assert hf_model.sizes_from_hf_config(config) == sizes_of_transformers(config)


def test_every_mixture_of_rope_layouts_is_read_as_transformers_does_or_rejected():
    tables = [None, UNSCALED, SCALING, ROPE_PARAMETERS, WITHOUT_LENGTH, ROPE_PARAMETERS | {"factor": 8.0}, ROPE]
    others = [{}, {"rope_theta": 1e4}, {"rope_theta": 5e5}, {"original_max_position_embeddings": 512}]
    errors = []
    for scaling, parameters, other in itertools.product(tables, tables, others):
        config = {**WITHOUT_ROPE, "rope_scaling": scaling, "rope_parameters": parameters, **other}
        try:
            sizes = hf_model.sizes_from_hf_config(config)
        except ValueError as error:
            errors.append(str(error))
            continue
        assert sizes == sizes_of_transformers(config)
    assert all("contradicts itself" in error for error in errors)


@pytest.mark.parametrize(
    ("rope", "message"),
    [
        ({"rope_theta": 1e4, "rope_parameters": UNSCALED}, "rope_theta is 10000.0, but transformers uses 500000.0"),
        ({"rope_parameters": UNSCALED, "rope_scaling": SCALING}, "rope_parameters.rope_theta is 500000.0, but"),
        ({"rope_parameters": SCALING | {"factor": 8}, "rope_scaling": SCALING}, "rope_parameters.factor is 8, but"),
        ({"rope_parameters": UNSCALED | ROPE}, "rope_parameters.factor is 32.0, but transformers uses 1.0"),
        ({"rope_scaling": SCALING | {"type": "linear"}}, "rope_scaling.type is linear, but"),
        ({"rope_parameters": {"full_attention": UNSCALED}}, "one table for all layers"),
        ({"rope_scaling": "llama3"}, "invalid rope_scaling"),
        ({"partial_rotary_factor": 0.5}, "uses partial_rotary_factor"),
        ({"rope_theta": 0}, "invalid rope_theta: 0"),
    ],
)
def test_rope_value_that_would_be_ignored_is_rejected(rope, message):
    with pytest.raises(ValueError, match=message):
        hf_model.sizes_from_hf_config(WITHOUT_ROPE | rope)


@pytest.mark.parametrize(
    ("content", "message"),
    [('{"a": 1,\n"b": 2,}', "line 2"), ('{"rope_scaling": {}, "rope_scaling": null}', "rope_scaling occurs twice")],
)
def test_mistake_in_an_edited_config_is_named(tmp_path, content, message):
    (tmp_path / "config.json").write_text(content)
    with pytest.raises(ValueError, match=f"{message}.*correct it"):
        hf_model.read_config(tmp_path)


def test_missing_or_truncated_hf_weight_files_are_rejected(tmp_path: Path) -> None:
    assert f"copy the model's config.json into {tmp_path}" in compatibility_problem(tmp_path, LLAMA_1B_CONFIG)
    (tmp_path / "config.json").write_text("{")
    assert f"cannot read {tmp_path / 'config.json'}" in compatibility_problem(tmp_path, LLAMA_1B_CONFIG)

    write_model(tmp_path, LLAMA_1B_CONFIG)
    file = tmp_path / "model.safetensors"
    with file.open("r+b") as opened:
        opened.truncate(file.stat().st_size - 1)
    assert "model.safetensors is incomplete or corrupt (found" in compatibility_problem(tmp_path, LLAMA_1B_CONFIG)
    file.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n")
    assert "a Git LFS pointer" in compatibility_problem(tmp_path, LLAMA_1B_CONFIG)

    file.unlink()
    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": ["a"]}')
    assert f"{hf_model.WEIGHTS_INDEX_FILE} has no weight_map; download it again" in compatibility_problem(
        tmp_path, LLAMA_1B_CONFIG
    )

    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": {"a": "model-00001-of-00002.safetensors"}}')
    assert "model-00001-of-00002.safetensors is missing; download the model again" in compatibility_problem(
        tmp_path, LLAMA_1B_CONFIG
    )


#: The vocabulary is small because the check reads the entire output layer.
TIED_CONFIG = {**LLAMA_1B_CONFIG, "vocab_size": 1000}
UNTIED_CONFIG = {**TIED_CONFIG, "tie_word_embeddings": False}


@pytest.mark.parametrize(
    "rename",
    [
        lambda name: f"_orig_mod.{name}",
        lambda name: f"module.{name}",
        lambda name: name.replace(".self_attn", "._fsdp_wrapped_module._checkpoint_wrapped_module.self_attn"),
        lambda name: f"base_model.model.{name}".replace("_proj.", "_proj.base_layer."),
        lambda name: name.removeprefix("model."),
    ],
    ids=["compile", "ddp", "fsdp", "peft", "without-head"],
)
def test_hf_weight_names_with_wrapper_prefixes_are_normalized(tmp_path: Path, rename: Callable[[str], str]) -> None:
    write_model(tmp_path, UNTIED_CONFIG, rename)
    assert hf_model.read_tensor_entries(tmp_path).keys() == llama_weight_shapes(UNTIED_CONFIG).keys()
    assert compatibility_problem(tmp_path, UNTIED_CONFIG) is None


@pytest.mark.parametrize(
    ("rename", "message"),
    [
        (lambda name: name.replace("_proj.", "_proj.lora_A."), "contains PEFT adapters; merge them first"),
        (lambda name: name.replace("model.layers.1.", "layers.0."), "contains several weights for model.layers.0."),
        (lambda name: name.replace("norm.weight", "norm.bias"), "model.layers.0.input_layernorm.weight is missing"),
        (lambda name: "" if name == "model.norm.weight" else name, "model.norm.weight is missing"),
    ],
)
def test_hf_weights_with_missing_duplicate_or_adapter_tensors_are_rejected(
    tmp_path: Path, rename: Callable[[str], str], message: str
) -> None:
    write_model(tmp_path, UNTIED_CONFIG, rename)
    assert message in compatibility_problem(tmp_path, UNTIED_CONFIG)


def test_hf_weights_with_adapter_config_file_are_rejected(tmp_path: Path) -> None:
    """transformers would apply the adapter when it loads this folder."""
    write_model(tmp_path, UNTIED_CONFIG)
    (tmp_path / "adapter_config.json").write_text("{}")
    assert "contains PEFT adapters; merge them first" in compatibility_problem(tmp_path, UNTIED_CONFIG)


def test_hf_weights_that_contradict_config_json_are_rejected(tmp_path: Path) -> None:
    write_model(tmp_path, LLAMA_1B_CONFIG)
    other_vocabulary, fewer_layers = {**LLAMA_1B_CONFIG, "vocab_size": 5}, {**LLAMA_1B_CONFIG, "num_hidden_layers": 15}
    (tmp_path / "config.json").write_text(json.dumps(other_vocabulary))
    assert "embed_tokens.weight has shape (128256, 2048), expected (5, 2048)" in compatibility_problem(
        tmp_path, other_vocabulary
    )
    (tmp_path / "config.json").write_text(json.dumps(fewer_layers))
    assert "unexpected weight model.layers.15." in compatibility_problem(tmp_path, fewer_layers)


def test_tied_embeddings_are_detected_from_weights_rather_than_config_json(tmp_path: Path) -> None:
    """Some trainers save both the embedding and the output weights, and still declare them as tied."""
    write_model(tmp_path, UNTIED_CONFIG, tie=True)
    assert compatibility_problem(tmp_path, TIED_CONFIG) is None, "two identical tensors count as tied"

    with (tmp_path / "model.safetensors").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"x")
    assert "tied_embeddings = false" in compatibility_problem(tmp_path, TIED_CONFIG)
    assert compatibility_problem(tmp_path, UNTIED_CONFIG) is None

    write_model(tmp_path, UNTIED_CONFIG, lambda name: "" if "embed" in name else name, tie=True)
    assert compatibility_problem(tmp_path, TIED_CONFIG) is None, "a single saved tensor counts as tied"


def test_stale_weights_index_is_ignored_if_single_weights_file_exists(tmp_path: Path) -> None:
    """On a new save, transformers deletes the old shards but not their index."""
    write_model(tmp_path, LLAMA_1B_CONFIG)
    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": {"a": "model-00001-of-00002.safetensors"}}')
    assert compatibility_problem(tmp_path, LLAMA_1B_CONFIG) is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dim = 'wide'", "model.sizes.dim must be an integer, not 'wide'"),
        ("tied_embeddings = 3", "model.sizes.tied_embeddings must be true or false, not 3"),
        ("rope_theta = true", "model.sizes.rope_theta must be a number, not True"),
        ("dims = 3", "dims"),
        ("[model]\nsizes = 3", "model.sizes must be a table"),
    ],
)
def test_invalid_model_sizes_table_is_rejected_with_key_name(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(text if text.startswith("[") else f"[model.sizes]\n{text}\n")
    with pytest.raises(UsageError, match=message):
        titan_config.parse_job_config(path, [])


def test_weights_path_hint_suggests_download_command_or_correct_folder_and_reports_gguf_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    download_hint = "assets --model a/Llama-9 --weights`, then pass --from outputs/assets/Llama-9"
    assert weights_path_hint("a/Llama-9").endswith(download_hint)
    assert weights_path_hint("https://huggingface.co/a/Llama-9/tree/main").endswith(download_hint)

    model_dir = tmp_path / "outputs/assets/Llama-9"
    model_dir.mkdir(parents=True)
    (model_dir / "model.safetensors").touch()
    assert weights_path_hint("a/Llama-9").endswith("use --from outputs/assets/Llama-9")
    assert weights_path_hint(str(model_dir)) == weights_path_hint("gone") == weights_path_hint("outputs/gone") == ""
    assert weights_path_hint(str(model_dir / "model.safetensors")).endswith(
        f"specify its folder with --from {model_dir}"
    )

    Path("small-Q4.gguf").touch()
    assert "is in GGUF format, which is not supported; download the original" in weights_path_hint("small-Q4.gguf")
    assert "is in GGUF format" in weights_path_hint(".")

    cached = Path("models--a--Llama-9/snapshots/5")
    cached.mkdir(parents=True)
    model_dir.rename(cached)
    assert weights_path_hint("models--a--Llama-9").endswith(f"--from {cached}")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"use_sliding_window": True}, "uses a sliding window"),
        ({"layer_types": ["full_attention", "sliding_attention"]}, "uses a sliding window"),
        ({"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}, "unsupported RoPE scaling yarn"),
        ({"attention_bias": True}, "uses attention_bias"),
        ({"head_dim": 0}, "invalid head_dim"),
        ({"model_type": "llama"}, "the model type is llama, but the config's is qwen3; use configs/llama"),
        ({"model_type": "qwen3_moe"}, "only Llama and dense Qwen3 are supported; use a recipe"),
    ],
)
def test_qwen3_that_torchtitan_would_compute_differently_is_rejected(changes: dict[str, object], message: str) -> None:
    config = {**LLAMA_1B_CONFIG, "model_type": "qwen3", "rope_scaling": None, "head_dim": 128}
    assert hf_model.sizes_from_hf_config(config, "qwen3")["head_dim"] == 128
    with pytest.raises(ValueError, match=message):
        hf_model.sizes_from_hf_config(config | changes, "qwen3")
