"""The manual's recipe can be built on the GPUs for which torchtitan requires a FlashAttention package."""

import sys

import pytest

from launcher.train.runtime import rank_signature
from tests.support.recipes import recipe_flags

LLAMA_8B = "torchtitan_recipes.models.llama3:llama3_8b"


@pytest.fixture
def simulate_gpu(titan, monkeypatch):
    """Return a function that sets the compute capability. It also restores torchtitan's choice of attention."""
    from torchtitan.tools import utils

    from launcher.train.extras.recipes.flash_attention import get_cuda_flash_attention_impl

    monkeypatch.setattr(utils, "get_cuda_flash_attention_impl", get_cuda_flash_attention_impl)
    monkeypatch.setattr(rank_signature, "_versions", {})

    def simulate(capability):
        monkeypatch.setattr(utils, "has_cuda_capability", lambda *required: required <= capability)

    return simulate


def build_attention(recipe):
    recipe.model.layers[0].attention.inner_attention.build()


def noted_packages():
    return {name: state for name, state in rank_signature.code_signature().items() if name.startswith("FlashAttention")}


def test_torchtitan_still_requires_flash_attention_3_on_h100(simulate_gpu):
    """If this fails, remove `make_flash_attention_optional` from the kit and from examples/torchft_recipes.py."""
    from torchtitan_recipes.models.llama3 import llama3_8b

    simulate_gpu((9, 0))
    with pytest.raises(ValueError, match="FA3 is required"):
        build_attention(llama3_8b(128))


@pytest.mark.parametrize(
    ("capability", "noted"),
    [((8, 0), {}), ((9, 0), {"FlashAttention 3": "missing"}), ((10, 0), {"FlashAttention 4": "missing"})],
    ids=["A100", "H100", "B200"],
)
def test_llama_8b_is_built_without_flash_attention(titan, simulate_gpu, capability, noted):
    simulate_gpu(capability)
    assert titan.count_parameters(titan.load_config(recipe_flags(LLAMA_8B))) == 8_030_261_248
    assert noted_packages() == noted


def test_installed_flash_attention_is_used_and_changes_the_signature(titan, simulate_gpu, tmp_path, monkeypatch):
    (tmp_path / "flash_attn_interface.py").touch()
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    activated = []
    monkeypatch.setattr("torchtitan.tools.utils.activate_flash_attention_impl", activated.append)
    simulate_gpu((9, 0))

    build_attention(titan.load_config(recipe_flags(LLAMA_8B)).recipe)

    assert activated == ["FA3"]
    assert noted_packages() == {"FlashAttention 3": "installed"}


def test_example_for_torchtitans_own_program_is_built_without_flash_attention(simulate_gpu, monkeypatch):
    from examples.torchft_recipes import llama3_8b

    monkeypatch.setenv("REPLICA_GROUP_ID", "0")
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    simulate_gpu((9, 0))
    build_attention(llama3_8b())
