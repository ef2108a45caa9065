"""Convert recipe models to the Hugging Face format and back."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from tests.support.data_files import write_tokens
from tests.support.recipes import RECIPES, recipe_flags

#: The sequence length, which exceeds the sliding window of gpt-oss.
LENGTH = 256


@pytest.fixture
def float32_only(titan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable rounding to bfloat16, which would route some tokens to other experts than in transformers."""
    import torch
    from torchtitan.models.common.attention import attention

    from launcher.train.extras.recipes import cpu_fallbacks

    monkeypatch.setattr(attention, "torch", cpu_fallbacks.FLOAT32_TORCH)
    monkeypatch.setattr(torch.Tensor, "bfloat16", torch.Tensor.float)


def logits(model: Any, samples: Any) -> Any:
    """Return the logits of a torchtitan model for each token."""
    module = model.module.eval()
    with model.dims.activate_spmd():
        batch = model._pack_micro_batch(samples).to_input_dict("cpu")
        inputs, _, extra, _ = module.preprocess_inputs(
            batch,
            parallelism_context=model.dims,
            parallelism=model.engine.config.parallelism,
        )
        hidden = module(inputs, **extra)
        return module.lm_head(hidden)


@pytest.mark.usefixtures("float32_only")
@pytest.mark.filterwarnings("ignore")  # transformers emits warnings.
@pytest.mark.parametrize(
    ("recipe", "layers"),
    [
        pytest.param("llama3:llama3_debugmodel", None, id="llama"),
        pytest.param("qwen3:qwen3_debugmodel", None, id="qwen3"),
        pytest.param("qwen3:qwen3_moe_debug", 1, id="qwen3-experts-one-layer"),
        pytest.param("qwen3:qwen3_moe_debug", None, id="qwen3-experts", marks=pytest.mark.release),
        pytest.param("deepseek_v3:deepseek_v3_debugmodel", None, id="deepseek-v3"),
        pytest.param("gpt_oss:gpt_oss_debugmodel", None, id="gpt-oss"),
    ],
)
def test_hf_round_trip_preserves_weights_and_logits(
    titan: Any, recipe: str, layers: int | None, tmp_path: Path
) -> None:
    import torch
    from huggingface_hub import save_torch_state_dict
    from transformers import AutoModelForCausalLM

    from launcher.train.extras.recipes import hf_weights
    from launcher.train.gradients.shards import local_shard

    write_tokens(tmp_path / "tokens", range(200))
    extra_flags = [f"--training.dataset_path={tmp_path / 'tokens'}", f"--training.seq_len={LENGTH}"]
    config = titan.load_config(recipe_flags(f"{RECIPES}.{recipe}", *extra_flags))
    model_config = config.recipe.model
    model_config.layers = model_config.layers[:layers]
    model = titan.TitanModel(config, 0, RankSettings())
    before = {
        name: local_shard(tensor).detach().clone() for name, tensor in hf_weights.unique_weights(model.module).items()
    }

    folder = tmp_path / "published"
    folder.mkdir()
    save_torch_state_dict(hf_weights.move_to_hf_names(model_config, model.module, dict(before)), folder)
    (folder / "config.json").write_text(json.dumps(hf_weights.build_hf_config(model_config)))
    assert hf_weights.find_mismatch(folder, model_config) is None

    samples = torch.randint(0, 2000, (1, LENGTH + 1))
    with torch.no_grad():
        hf_model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        expected = hf_model(samples[:, :-1]).logits[0]
        assert (logits(model, samples) - expected).norm() < 1e-4 * expected.norm()
        for tensor in hf_weights.unique_weights(model.module).values():
            local_shard(tensor).zero_()
    model.load(folder, weights_only=True)
    after = hf_weights.unique_weights(model.module)
    assert all(torch.equal(local_shard(after[name]), tensor) for name, tensor in before.items())


@pytest.mark.parametrize("family", ["llama3", "qwen3", "deepseek_v3", "gpt_oss"])
def test_export_lists_only_what_a_recipe_has_changed(
    titan: Any, family: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("launcher.train.checkpoint.load", lambda *_: None)
    config = titan.load_config(recipe_flags(f"{RECIPES}.{family}:{family}_debugmodel"))
    assert "omitted_custom_code" not in titan.convert_to_hf(config, tmp_path)[1]

    model = config.recipe.model
    attention = model.layers[1].attention
    attention.rope = replace(attention.rope, theta=123.0)
    monkeypatch.setattr(model._owner, "forward", lambda *_: None)
    omitted = titan.convert_to_hf(config, tmp_path)[1]["omitted_custom_code"]
    assert omitted == [f"{model._owner.__name__}.forward", "the layers' different rope settings"]


def test_export_error_names_unsupported_model_family(titan: Any, tmp_path: Path) -> None:
    config = titan.load_config(recipe_flags(f"{RECIPES}.muse_glimmer:muse_glimmer_debugmodel"))
    with pytest.raises(
        ValueError,
        match=r"MuseGlimmerModel cannot be exported.*: transformers implements it only.* families: Llama3Model, ",
    ):
        titan.convert_to_hf(config, tmp_path)


def test_export_families_table_covers_exactly_torchtitan_models_with_state_dict_adapter(titan: Any) -> None:
    """If torchtitan adds an adapter, its model may become exportable."""
    from torchtitan import models

    from launcher.train.extras.recipes.hf_configs import FAMILIES

    adapted_models = {
        name
        for file in Path(models.__path__[0]).glob("*/model.py")
        for name, value in vars(import_module(f"torchtitan.models.{file.parent.name}.model")).items()
        if getattr(value, "state_dict_adapter_cls", None)
    }
    image_models = {
        f"{family}MultimodalModel" for family in ("KimiK3", "MuseGlimmer", "MuseSpark", "Qwen35", "Qwen38FlashNext")
    }
    assert adapted_models == set(FAMILIES) | image_models


def test_transformers_still_lacks_causal_lm_for_unsupported_families(titan: Any) -> None:
    """Once transformers supports one of these families, add its config to `hf_configs`."""
    from transformers.models.auto import modeling_auto

    assert not {"kimi_k3", "muse_glimmer", "muse_spark"} & modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.keys()
