"""``submit --recipe``: what the launcher makes of it, without torch."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.preflight import defaults, titan_config
from launcher.preflight.recipes import is_recipe, recipe_settings
from launcher.replica_group import join

RECIPE = "my_recipes:llama"


def test_a_recipe_is_the_name_of_the_model() -> None:
    assert recipe_settings(RECIPE, "", ["--training.steps=5"]) == {
        "config": "configs/recipe.toml",
        "flags": ["--model.name=my_recipes:llama", "--training.steps=5"],
    }
    assert recipe_settings(RECIPE, "own.toml", [])["config"] == "own.toml"


@pytest.mark.parametrize("wrong", ["llama", "my_recipes.py:llama3 8b", "my/recipes:llama", ":llama"])
def test_what_is_no_recipe_is_told(wrong: str) -> None:
    with pytest.raises(UsageError, match="expected module:function"):
        recipe_settings(wrong, "", [])


def test_the_trainer_hears_of_a_recipe_in_a_config_file(tmp_path: Path) -> None:
    """It must know before it reads the file: torchtitan has to be imported first."""
    file = tmp_path / "own.toml"
    file.write_text(f'[model]\nname = "{RECIPE}"')
    config = titan_config.parse_job_config(file, [])

    found = dict(defaults.derived_overrides(config, "hsdp", titan_config.load_toml(file), []))

    assert is_recipe([f"--{name}={value}" for name, value in found.items()])
    assert not is_recipe([f"--model.name={RECIPE}", "--model.name=llama3"])


def test_a_run_remembers_the_torchtitan_that_trains_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launcher.preflight.recipes.titan4_version", lambda: "0.4.0")

    assert join._package_versions([f"--model.name={RECIPE}"])["torchtitan"] == "0.4.0"
    assert join._package_versions([])["torchtitan"] == "0.2.2"
