"""Recipes that the launcher rejects."""

from dataclasses import dataclass
from typing import Any

from torchtitan.components.optim.ema import EMA
from torchtitan.components.optim.optim import GradientClipper
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


class Clipper(GradientClipper):
    @dataclass(kw_only=True, slots=True)
    class Config(GradientClipper.Config):
        pass


def ema(seq_len: int) -> Any:
    recipe = llama3_debugmodel(seq_len)
    recipe.optim.ema = EMA.Config(decays=[0.99])
    return recipe


def clipper(seq_len: int) -> Any:
    recipe = llama3_debugmodel(seq_len)
    recipe.optim.gradient_clipper = Clipper.Config()
    return recipe


def section(seq_len: int) -> Any:
    return llama3_debugmodel(seq_len).optim


def seed(seq_len: int) -> Any:
    recipe = llama3_debugmodel(seq_len)
    recipe.debug.seed = 7
    return recipe
