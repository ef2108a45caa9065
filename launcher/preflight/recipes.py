"""Recipes of torchtitan 0.4 have a name with a colon, ``module:function``, and a folder with that version."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from launcher.common.errors import UsageError

#: Where `make recipes` installs it: torchtitan 0.2.2, which reads the settings, has the same name.
TITAN4_DIR = Path(sys.prefix, "recipes", "titan4")


def is_recipe(flags: Sequence[str]) -> bool:
    """Whether these flags of the trainer name a recipe, and no model of torchtitan 0.2.2."""
    names = [flag for flag in flags if flag.startswith("--model.name=")]
    return bool(names) and ":" in names[-1]


def titan4_version() -> str:
    """Of the torchtitan that trains recipes; empty: there is none here."""
    return next(
        (package.version for package in distributions(path=[str(TITAN4_DIR)]) if package.name == "torchtitan"), ""
    )


#: Has what a recipe does not say: its data, for example.
DEFAULT_RECIPE_CONFIG = "configs/recipe.toml"


def recipe_settings(recipe: str, config: str, flags: Sequence[str]) -> dict[str, Any]:
    """Settings of a run that trains a recipe: the name of the model. ``config`` is empty if nobody has named one."""
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", recipe):
        example = "torchtitan_recipes.models.llama3:llama3_8b"
        raise UsageError(f"--recipe {recipe!r} is no module:function, such as {example} (docs/recipes.md)")
    return {"config": config or DEFAULT_RECIPE_CONFIG, "flags": [f"--model.name={recipe}", *flags]}
