"""Training begins with published weights, and the model computes as before."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.checkpoints import hf_model
from launcher.checkpoints.export_defaults import ExportDefaults
from launcher.jobs.resume import resolve_run_settings
from tests.support.short_training import CONFIG, STEPS, hashes_and_losses

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]
SIZES = {
    "hidden_size": 64,
    "intermediate_size": 160,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 2048,
    "rms_norm_eps": 1e-5,
}
FLAGS = [f"--model.sizes.{name}" for name in ("hidden_dim=160", "n_kv_heads=2")]


def publish(folder: Path, *, tied: bool, **options: Any) -> Any:
    """Save a small random model, as transformers does."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(3)
    model = LlamaForCausalLM(LlamaConfig(**SIZES, tie_word_embeddings=tied, initializer_range=0.2))
    model.save_pretrained(folder, **options)
    return model


@pytest.mark.parametrize(
    ("tied", "options"), [(False, {"max_shard_size": "200KB"}), (True, {})], ids=["several-files", "tied"]
)
def test_the_first_loss_is_that_of_transformers(
    trainer: Make, tmp_path: Path, tied: bool, options: dict[str, Any]
) -> None:
    import torch
    from transformers import AutoModelForCausalLM

    from launcher.train.export import export_model

    theirs = publish(tmp_path / "model", tied=tied, **options)
    assert (len([*(tmp_path / "model").glob("*.safetensors")]) > 1) != tied
    more = ["--model.sizes.tied_embeddings"] if tied else []
    begins = f"--checkpoint.initial_load_path={tmp_path / 'model'}"
    rope = ["--model.sizes.rope_theta=10000", "--model.sizes.rope_factor=1"]
    made = trainer(*FLAGS, *rope, *more, begins, "--checkpoint.enable")
    samples = torch.from_numpy(made._batches._samples.batch(0, 6))
    with torch.no_grad():
        loss = theirs(samples, labels=samples).loss.item()
    made.run()

    assert hashes_and_losses(tmp_path)[1][1] == pytest.approx(loss, abs=1e-5)
    assert loss > 8, "the weights are large, so that it matters"

    saved = tmp_path / "run" / "checkpoint" / f"step-{STEPS}"
    export_model(made._config, saved, tmp_path / "half", ExportDefaults(), "bfloat16")
    assert (
        hf_model.read_tensor_entries(tmp_path / "half").keys()
        == hf_model.read_tensor_entries(tmp_path / "model").keys()
    )
    half, whole = (sum(file.stat().st_size for file in (tmp_path / name).glob("*.safe*")) for name in ("half", "model"))
    assert half == pytest.approx(whole / 2, rel=0.05)

    export_model(made._config, saved, tmp_path / "export", ExportDefaults.from_model(tmp_path / "model"))
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "export")
    assert model.config.tie_word_embeddings is tied
    assert model.config.max_position_embeddings == theirs.config.max_position_embeddings
    with torch.no_grad():
        difference = made._model.module(samples[:, :-1]) - model(samples[:, :-1]).logits
    assert difference.abs().max() < 1e-4


def test_a_last_layer_of_its_own_is_kept(trainer: Make, tmp_path: Path) -> None:
    """Also if ``config.json`` says that there is none: transformers does the same."""
    import torch
    from transformers import AutoModelForCausalLM

    from launcher.train.export import export_model

    folder = tmp_path / "model"
    publish(folder, tied=False)
    said = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**said, "tie_word_embeddings": True, "pad_token_id": 6}))
    (folder / "generation_config.json").write_text('{"eos_token_id": [5, 7], "temperature": 0.6, "do_sample": true}')
    theirs = AutoModelForCausalLM.from_pretrained(folder)
    assert not theirs.lm_head.weight.equal(theirs.model.embed_tokens.weight)

    rope = ["--model.sizes.rope_theta=10000", "--model.sizes.rope_factor=1"]
    flags = [*FLAGS, *rope, "--model.sizes.tied_embeddings", "--checkpoint.enable", "--optimizer.lr=1e-30"]
    said_of_it: list[str] = []
    begun = resolve_run_settings({"config": CONFIG, "flags": flags}, {}, "", weights=folder, echo=said_of_it.append)
    assert "the output layer in" in said_of_it[0]
    made = trainer(*begun.flags)
    made.run()

    saved = tmp_path / "run" / "checkpoint" / f"step-{STEPS}"
    export_model(made._config, saved, tmp_path / "export", ExportDefaults.from_model(tmp_path / "model"))
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "export")
    assert model.config.pad_token_id == model.generation_config.pad_token_id == 6
    samples = torch.arange(60).view(3, 20)
    with torch.no_grad():
        assert (theirs(samples).logits - model(samples).logits).abs().max() < 1e-4
    writes = model.generation_config
    assert (writes.eos_token_id[:2], writes.temperature) == ([5, 7], 0.6), "it stops as before"

    further = resolve_run_settings({"config": CONFIG, "flags": flags}, {}, "", weights=saved)
    assert further.flags[-1] == "--model.sizes.no_tied_embeddings"


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_an_export_in_half_the_size_keeps_small_changes(dtype: str) -> None:
    import numpy as np
    import torch

    from launcher.train.export import stochastic_round

    def exported(values: torch.Tensor) -> torch.Tensor:
        return stochastic_round(values, getattr(torch, dtype), np.random.default_rng(0)).float()

    published = torch.tensor([1.0, -0.75, 3e-3, 0.0, torch.inf]).to(getattr(torch, dtype)).float().repeat(20_000, 1)
    assert exported(published).equal(published), "what was not trained stays"
    change = torch.tensor([1e-4, 1e-4, -1e-7, 0, 0])
    trained = exported(published + change)
    assert trained.equal(exported(published + change))
    assert (trained - published)[:, :3].mean(0) == pytest.approx(change[:3], rel=0.2)

    diverged = torch.tensor([0x7FFFFFFF, -1], dtype=torch.int32).view(torch.float32)  # as GPUs write NaN
    assert exported(diverged).isnan().all()


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
def test_weights_are_read_and_not_mapped(tmp_path: Path, dtype: str) -> None:
    """Over a network, a file that is mapped into memory is read a few pages at a time."""
    import torch
    from safetensors.torch import save_file

    from launcher.train.llama import read_weight

    weight = torch.arange(6).to(getattr(torch, dtype)).view(2, 3)
    save_file({hf_model.LM_HEAD_KEY: torch.ones(3), hf_model.EMBEDDINGS_KEY: weight}, tmp_path / "model.safetensors")
    found = read_weight(hf_model.read_tensor_entries(tmp_path)[hf_model.EMBEDDINGS_KEY])
    assert found.dtype == weight.dtype
    assert found.equal(weight)
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_what_torchtitan_calculates_is_left_out(tmp_path: Path) -> None:
    """Llama 2 has the frequencies of its positions in its files."""
    import torch
    from safetensors.torch import save_file
    from torchtitan.models.llama3.model.args import TransformerModelArgs
    from torchtitan.models.llama3.model.state_dict_adapter import Llama3StateDictAdapter

    from launcher.train.llama import load_hf_weights

    weights = {
        "model.norm.weight": torch.full((3,), 2.0),
        "model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(2),
    }
    save_file(weights, tmp_path / "model.safetensors")
    model = torch.nn.ModuleDict({"norm": torch.nn.RMSNorm(3)})
    load_hf_weights(dict(model.named_parameters()), Llama3StateDictAdapter(TransformerModelArgs(), None), tmp_path)
    assert model["norm"].weight.tolist() == [2.0, 2.0, 2.0]


@pytest.mark.parametrize(
    ("published_stops", "expected"),
    [([1, 7], [1, 7]), (7, [7, 1]), (1, 1), (None, 1)],
    ids=["chat", "turn", "base", "none"],
)
def test_a_chat_model_that_is_trained_further_still_stops(tmp_path: Path, published_stops: Any, expected: Any) -> None:
    from launcher.train.export import eos_token_ids

    (tmp_path / "config.json").write_text(json.dumps({"eos_token_id": published_stops}))
    assert eos_token_ids(ExportDefaults.from_model(tmp_path).eos_token_ids, 1) == expected


def test_all_files_of_a_tokenizer_are_exported(tmp_path: Path) -> None:
    """transformers saves the template for chats in a file of its own, and Ollama reads the older files, if there are
    such."""
    from launcher.train.export import copy_tokenizer

    names = {"tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "tokenizer.model", "added_tokens.json"}
    tokenizer = {"model": {"type": "BPE", "dropout": 0.1}}
    (tmp_path / "export").mkdir()
    for name in (*names, "config.json"):
        (tmp_path / name).write_text(json.dumps(tokenizer))

    copy_tokenizer(tmp_path, tmp_path / "export")
    assert {path.name for path in (tmp_path / "export").iterdir()} == names
    written = json.loads((tmp_path / "export" / "tokenizer.json").read_text())
    assert written == {"model": {"type": "BPE", "dropout": None}}, "else each prompt gets other tokens each time"


@pytest.mark.parametrize("adds", [True, False])
def test_an_export_says_whether_a_prompt_begins_with_a_token(tmp_path: Path, adds: bool) -> None:
    """Ollama asks only that, and not what the tokenizer does."""
    from tokenizers import Tokenizer, models, processors

    from launcher.train.export import write_tokenizer_config

    tokenizer = Tokenizer(models.WordLevel({"<s>": 0, "a": 1}, "a"))
    if adds:
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    write_tokenizer_config(tmp_path, (0, None))
    assert ("add_bos_token" in json.loads((tmp_path / "tokenizer_config.json").read_text())) is adds


def test_one_token_may_begin_and_end_a_text(tmp_path: Path) -> None:
    """torchtitan alone knows no end then. If it does, the work-around in `titan.config.tokenizer` can go."""
    from tokenizers import Tokenizer, models
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from launcher.train import titan

    Tokenizer(models.WordLevel({"a": 0, "<end>": 1}, "a")).save(str(tmp_path / "tokenizer.json"))
    ends = {"bos_token": "<end>", "eos_token": "<end>"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(ends))
    assert HuggingFaceTokenizer(str(tmp_path)).eos_id is None

    config = titan.load_config([f"--job.config_file={CONFIG}", f"--model.hf_assets_path={tmp_path}"])
    assert (titan.build_tokenizer(config).bos_id, titan.build_tokenizer(config).eos_id) == (1, 1)


@pytest.mark.parametrize("is_kept", [True, False])
def test_embeddings_stay_tied_when_they_are_sharded(trainer: Make, is_kept: bool) -> None:
    """torchtitan unties the output layer. Once it stops doing that, `keep_embeddings_tied` can be removed."""
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import FSDPModule
    from torchtitan.models.llama3.infra import parallelize

    from launcher.train import llama

    made = trainer("--model.sizes.tied_embeddings")
    samples = torch.from_numpy(made._batches._samples.batch(0, 2))
    made._gradients.start_local_step()
    made._model.forward_backward(samples, 100)  # here the gradients are taken away at once, and summed
    module = made._model.module
    around = llama.keep_embeddings_tied(parallelize.parallelize_llama, module) if is_kept else contextlib.nullcontext()

    with around:
        mesh = dist.init_device_mesh("cpu", (1,))
        parallelize.apply_fsdp(module, mesh, torch.float32, torch.float32, pp_enabled=False)

    assert (module.output.weight is module.tok_embeddings.weight) is is_kept
    for part in module.modules():
        if isinstance(part, FSDPModule):
            part.set_force_sum_reduction_for_comms(True)

    if is_kept:
        module(samples[:, :-1]).logsumexp(-1).sum().backward()
        assert module.output.weight.grad.full_tensor().abs().sum(1).count_nonzero() == 2048, "of the last layer"
