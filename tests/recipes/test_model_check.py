"""`submit` builds a recipe's model in a separate process before it submits the run."""

from pathlib import Path
from typing import Any

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.setting_layers import resolve_settings
from launcher.preflight.torchtitan_check import run_model_check
from tests.support.data_files import write_tokens
from tests.support.recipes import LLAMA, RECIPES, recipe_flags


def test_model_check_accepts_torchtitan_recipe_and_counts_its_parameters():
    settings = resolve_settings({"config": "configs/debug-recipe.toml", "device": "cpu", "replicas": "2"}, {})

    result = run_model_check(settings, [f"--model.name={LLAMA}"], 1)

    assert result.parameters > 0, result
    assert not result.problems


@pytest.mark.filterwarnings("ignore::UserWarning")  # torch warns about DTensors on a CPU.
@pytest.mark.parametrize(
    "recipe", ["llama3:llama3_debugmodel", "qwen3:qwen3_debugmodel", "deepseek_v3:deepseek_v3_debugmodel"]
)
def test_model_check_of_recipe_reports_same_tensor_shapes_as_checkpoint(
    titan: Any, recipe: str, tmp_path: Path
) -> None:
    from launcher.train.extras.recipes.recipe_rules import check_model

    write_tokens(tmp_path / "tokens", range(200))
    arguments = recipe_flags(f"{RECIPES}.{recipe}", f"--training.dataset_path={tmp_path}")
    saved = titan.TitanModel(titan.load_config(arguments), 0, RankSettings()).weight_shapes()
    assert check_model(arguments, RankSettings(), gpu="")["tensors"] == saved
