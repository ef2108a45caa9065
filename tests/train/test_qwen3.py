"""A dense Qwen3 loads and exports with a TOML config, and computes the logits of transformers."""

import json

import pytest

from launcher.checkpoints.export_defaults import ExportDefaults
from launcher.config.setting_layers import resolve_settings
from launcher.preflight.initial_weights import fit_to_initial_weights
from tests.support.short_training import CONFIG, STEPS

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]


@pytest.mark.parametrize(("is_tied", "flavor"), [(True, "8B"), (False, "debugmodel")])
def test_logits_match_transformers_after_the_load_and_after_the_export(trainer, tmp_path, is_tied, flavor):
    """The weights' tying differs from the flavor's, and their heads are wider than dim / n_heads."""
    import torch
    from transformers import AutoModelForCausalLM, Qwen3Config, Qwen3ForCausalLM

    from launcher.train.export import export_model
    from launcher.train.titan import ADAPTER

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "head_dim": 16, "vocab_size": 2048}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2}
    rope = {"rope_type": "default", "rope_theta": 300.0}
    config = Qwen3Config(**sizes, **heads, rms_norm_eps=1e-3, rope_parameters=rope, tie_word_embeddings=is_tied)
    reference = Qwen3ForCausalLM(config)
    for weight in reference.parameters():  # The norms would otherwise all be 1.
        torch.nn.init.normal_(weight, std=0.3)
    reference.save_pretrained(tmp_path / "initial")

    flags = ["--model.name=qwen3", f"--model.flavor={flavor}", f"--checkpoint.initial_load_path={tmp_path}/initial"]
    settings = fit_to_initial_weights(resolve_settings({"config": str(CONFIG), "flags": flags}, {}), print)
    instance = trainer(*settings.flags, "--checkpoint.enable")
    tokens = torch.randint(2048, (2, 16))

    def require_same_logits(model):
        with torch.no_grad():
            torch.testing.assert_close(instance.model.module(tokens), model(tokens).logits, atol=1e-4, rtol=0)

    require_same_logits(reference)
    instance.run()
    checkpoint = tmp_path / f"run/checkpoint/step-{STEPS}"
    export_model(ADAPTER, instance.config, checkpoint, tmp_path / "out", ExportDefaults())
    assert json.loads((tmp_path / "out/config.json").read_text())["tie_word_embeddings"] == is_tied
    require_same_logits(AutoModelForCausalLM.from_pretrained(tmp_path / "out"))


def build(*flags):
    from launcher.train.titan.config import build_meta_model, load_config

    config = load_config([f"--job.config_file={CONFIG}", "--model.name=qwen3", *flags])
    return build_meta_model(config)[1]


def test_flavor_keeps_its_tying_unless_the_user_sets_it():
    assert build("--model.sizes.n_layers=1").enable_weight_tying
    assert not build("--model.sizes.n_layers=1", "--model.sizes.no_tied_embeddings").enable_weight_tying


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--model.sizes.rope_factor=8"], "has no RoPE scaling; remove rope_factor"),
        (["--model.sizes.head_dim=7"], "must be even"),
        (["--model.sizes.n_kv_heads=0"], "n_kv_heads must be greater than 0"),
        (["--model.sizes.n_kv_heads=5"], "must be a multiple of n_kv_heads"),
        (["--model.flavor=debugmodel_moe", "--model.sizes.dim=64"], "only to Llama 3 and dense Qwen3"),
        (["--model.name=llama3", "--model.sizes.head_dim=64"], "remove head_dim"),
    ],
)
def test_sizes_that_the_model_cannot_have_are_rejected(flags, message):
    with pytest.raises(ValueError, match=message):
        build(*flags)
