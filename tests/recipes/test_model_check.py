"""`submit` builds a recipe's model in a separate process before it submits the run."""

from launcher.preflight.torchtitan_check import rehearse
from launcher.settings import resolve
from tests.recipes.test_recipes import LLAMA


def test_submit_checks_the_model_of_a_recipe():
    settings = resolve({"config": "configs/debug-recipe.toml", "device": "cpu", "replicas": "2"}, {})

    result = rehearse(settings, [f"--model.name={LLAMA}"], 1)

    assert result.parameters > 0, result
    assert not result.problems
