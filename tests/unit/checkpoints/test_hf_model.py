"""What is said of published weights before a run begins with them."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from launcher.checkpoints import hf_model
from launcher.checkpoints.hf_model import weights_path_hint
from launcher.common.errors import UsageError
from launcher.preflight import titan_config
from tests.support.hf_models import LLAMA_1B_CONFIG, ROPE, llama_weight_shapes, write_model

PARAMETERS = {"rope_type": "llama3", "rope_theta": 500000.0, **ROPE}
NEWER = {**LLAMA_1B_CONFIG, "rope_theta": None, "rope_scaling": None, "rope_parameters": PARAMETERS}


def problem_of(folder: Path, said: Mapping[str, Any]) -> str:
    """What keeps a model of these sizes from beginning with the weights in a folder."""
    return hf_model.compatibility_problem(folder, hf_model.sizes_from_hf_config(said), llama_weight_shapes(said))


@pytest.mark.parametrize("said", [LLAMA_1B_CONFIG, NEWER], ids=["published", "newer"])
def test_weights_fit_a_model_of_the_same_sizes(tmp_path: Path, said: Mapping[str, Any]) -> None:
    write_model(tmp_path, said)
    sizes = hf_model.sizes_from_hf_config(LLAMA_1B_CONFIG)
    assert problem_of(tmp_path, LLAMA_1B_CONFIG) == ""
    assert hf_model.sizes_from_hf_config(hf_model.hf_config_from_sizes(sizes)) == sizes


def test_another_model_is_refused_with_what_differs(tmp_path: Path) -> None:
    write_model(tmp_path, LLAMA_1B_CONFIG)
    problem = problem_of(tmp_path, {**LLAMA_1B_CONFIG, "num_hidden_layers": 32, "tie_word_embeddings": False})
    assert "does not match the configured sizes: n_layers 16 instead of 32" in problem
    assert "set these values under [model.sizes]: n_layers = 16, tied_embeddings = true" in problem


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"model_type": "mistral"}, "the model type is mistral, but only Llama is supported"),
        ({"attention_bias": True}, "uses attention_bias, which torchtitan's Llama does not support"),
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
def test_what_torchtitan_cannot_compute_is_refused(change: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        hf_model.sizes_from_hf_config({**LLAMA_1B_CONFIG, **change})


def test_weights_that_are_not_whole_are_refused(tmp_path: Path) -> None:
    assert f"cannot read {tmp_path / 'config.json'}" in problem_of(tmp_path, LLAMA_1B_CONFIG)

    write_model(tmp_path, LLAMA_1B_CONFIG)
    file = tmp_path / "model.safetensors"
    with file.open("r+b") as opened:
        opened.truncate(file.stat().st_size - 1)
    assert "model.safetensors is incomplete or corrupt (found" in problem_of(tmp_path, LLAMA_1B_CONFIG)
    file.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n")
    assert "a Git LFS pointer" in problem_of(tmp_path, LLAMA_1B_CONFIG)

    file.unlink()
    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": ["a"]}')
    assert f"{hf_model.WEIGHTS_INDEX_FILE} has no weight_map; download it again" in problem_of(
        tmp_path, LLAMA_1B_CONFIG
    )

    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": {"a": "model-00001-of-00002.safetensors"}}')
    assert "model-00001-of-00002.safetensors is missing; download the model again" in problem_of(
        tmp_path, LLAMA_1B_CONFIG
    )


#: With few tokens, because the last layer is read to its end.
TIED = {**LLAMA_1B_CONFIG, "vocab_size": 1000}
UNTIED = {**TIED, "tie_word_embeddings": False}


@pytest.mark.parametrize(
    "written",
    [
        lambda name: f"_orig_mod.{name}",
        lambda name: f"module.{name}",
        lambda name: name.replace(".self_attn", "._fsdp_wrapped_module._checkpoint_wrapped_module.self_attn"),
        lambda name: f"base_model.model.{name}".replace("_proj.", "_proj.base_layer."),
        lambda name: name.removeprefix("model."),
    ],
    ids=["compile", "ddp", "fsdp", "peft", "without-head"],
)
def test_names_of_other_trainers_are_understood(tmp_path: Path, written: Callable[[str], str]) -> None:
    write_model(tmp_path, UNTIED, written)
    assert hf_model.read_tensor_entries(tmp_path).keys() == llama_weight_shapes(UNTIED).keys()
    assert problem_of(tmp_path, UNTIED) == ""


@pytest.mark.parametrize(
    ("written", "words"),
    [
        (lambda name: name.replace("_proj.", "_proj.lora_A."), "contains PEFT adapters; merge them first"),
        (lambda name: name.replace("model.layers.1.", "layers.0."), "contains several weights for model.layers.0."),
        (lambda name: name.replace("norm.weight", "norm.bias"), "model.layers.0.input_layernorm.weight is missing"),
        (lambda name: "" if name == "model.norm.weight" else name, "model.norm.weight is missing"),
    ],
)
def test_weights_that_are_no_whole_llama_are_refused(tmp_path: Path, written: Callable[[str], str], words: str) -> None:
    write_model(tmp_path, UNTIED, written)
    assert words in problem_of(tmp_path, UNTIED)


def test_weights_with_an_adapter_beside_them_are_refused(tmp_path: Path) -> None:
    """The library transformers would apply it."""
    write_model(tmp_path, UNTIED)
    (tmp_path / "adapter_config.json").write_text("{}")
    assert "contains PEFT adapters; merge them first" in problem_of(tmp_path, UNTIED)


def test_weights_must_have_the_shapes_that_their_description_says(tmp_path: Path) -> None:
    write_model(tmp_path, LLAMA_1B_CONFIG)
    larger, shorter = {**LLAMA_1B_CONFIG, "vocab_size": 5}, {**LLAMA_1B_CONFIG, "num_hidden_layers": 15}
    (tmp_path / "config.json").write_text(json.dumps(larger))
    assert "embed_tokens.weight has shape (128256, 2048), expected (5, 2048)" in problem_of(tmp_path, larger)
    (tmp_path / "config.json").write_text(json.dumps(shorter))
    assert "unexpected weight model.layers.15." in problem_of(tmp_path, shorter)


def test_the_last_layer_is_that_of_the_file_whatever_its_description_says(tmp_path: Path) -> None:
    """Some trainers write both weights, and that they are the same."""
    write_model(tmp_path, UNTIED, tie=True)
    assert problem_of(tmp_path, TIED) == "", "both are the same"

    with (tmp_path / "model.safetensors").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"x")
    assert "tied_embeddings = false" in problem_of(tmp_path, TIED)
    assert problem_of(tmp_path, UNTIED) == ""

    write_model(tmp_path, UNTIED, lambda name: "" if "embed" in name else name, tie=True)
    assert problem_of(tmp_path, TIED) == "", "one of them was saved"


def test_the_index_of_an_earlier_save_does_not_matter(tmp_path: Path) -> None:
    """transformers removes the files that it names, but not the index."""
    write_model(tmp_path, LLAMA_1B_CONFIG)
    (tmp_path / hf_model.WEIGHTS_INDEX_FILE).write_text('{"weight_map": {"a": "model-00001-of-00002.safetensors"}}')
    assert problem_of(tmp_path, LLAMA_1B_CONFIG) == ""


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("dim = 'wide'", "model.sizes.dim must be an integer, not 'wide'"),
        ("tied_embeddings = 3", "model.sizes.tied_embeddings must be true or false, not 3"),
        ("rope_theta = true", "model.sizes.rope_theta must be a number, not True"),
        ("dims = 3", "dims"),
        ("[model]\nsizes = 3", "model.sizes must be a table"),
    ],
)
def test_a_mistake_in_the_table_is_named(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(text if text.startswith("[") else f"[model.sizes]\n{text}\n")
    with pytest.raises(UsageError, match=words):
        titan_config.parse_job_config(path, [])


def test_what_is_no_folder_with_weights_has_a_command_that_gets_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    get = "assets --model a/Llama-9 --weights`, then pass --from outputs/assets/Llama-9"
    assert weights_path_hint("a/Llama-9").endswith(get)
    assert weights_path_hint("https://huggingface.co/a/Llama-9/tree/main").endswith(get)

    whole = tmp_path / "outputs/assets/Llama-9"
    whole.mkdir(parents=True)
    (whole / "model.safetensors").touch()
    assert weights_path_hint("a/Llama-9").endswith("use --from outputs/assets/Llama-9")
    assert weights_path_hint(str(whole)) == weights_path_hint("gone") == weights_path_hint("outputs/gone") == ""
    assert weights_path_hint(str(whole / "model.safetensors")).endswith(f"specify its folder with --from {whole}")

    Path("small-Q4.gguf").touch()
    assert "is in GGUF format, which is not supported; download the original" in weights_path_hint("small-Q4.gguf")
    assert "is in GGUF format" in weights_path_hint(".")

    cached = Path("models--a--Llama-9/snapshots/5")
    cached.mkdir(parents=True)
    whole.rename(cached)
    assert weights_path_hint("models--a--Llama-9").endswith(f"--from {cached}")
