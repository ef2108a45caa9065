"""Recipe names and flags for the tests of torchtitan 0.5."""

from __future__ import annotations

from collections.abc import Sequence

RECIPES = "torchtitan_recipes.tests.models"
LLAMA = f"{RECIPES}.llama3:llama3_debugmodel"


def recipe_flags(recipe: str, *extra_flags: str) -> Sequence[str]:
    return ["--job.config_file=configs/debug-recipe.toml", f"--model.name={recipe}", *extra_flags]
