"""`submit` builds a recipe's model in a separate process before it submits the run."""

from launcher.preflight.torchtitan_check import run_model_check
from launcher.settings import resolve_settings
from tests.recipes.test_recipes import LLAMA


def test_submit_checks_the_model_of_a_recipe():
    settings = resolve_settings({"config": "configs/debug-recipe.toml", "device": "cpu", "replicas": "2"}, {})

    result = run_model_check(settings, [f"--model.name={LLAMA}"], 1)

    assert result.parameters > 0, result
    assert not result.problems
