"""An unsupported version of torchtitan gets one error line instead of a failed import."""

import subprocess
import sys

import pytest

from launcher.common.protocol.exit_causes import RankExit
from launcher.config import recipes
from launcher.config.settings import Settings
from launcher.preflight.torchtitan_check import run_model_check
from launcher.train import trainer
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.torch


def install(folder, version):
    """Create the files that identify a torchtitan without TOML configs, as `pip install --target` does."""
    (folder / "torchtitan").mkdir(exist_ok=True)
    (folder / "torchtitan" / "__init__.py").write_text(f"__version__ = {version!r}")
    metadata = folder / f"torchtitan-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: torchtitan\nVersion: {version}\n")


def test_toml_config_is_rejected_before_submission_if_pythonpath_has_a_later_torchtitan(tmp_path, monkeypatch):
    install(tmp_path, "0.5.0")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (problem,) = run_model_check(Settings(), [], ranks=1).problems
    assert problem.startswith(f"TOML configs need torchtitan 0.2.2, but {tmp_path}/torchtitan is another version")


def test_recipe_is_rejected_after_an_upgrade_of_its_torchtitan(tmp_path, monkeypatch):
    for version in ("0.5.0", "0.6.0"):
        install(tmp_path, version)
    monkeypatch.setattr(recipes, "TORCHTITAN_DIR", tmp_path)
    monkeypatch.setattr("torch.__version__", "2.16.0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(RankExit, match=r"recipes need torchtitan 0\.5, but .* contains 0\.6\.0"):
        trainer.load_recipe_adapter("cpu")


def test_recipe_is_rejected_before_submission_if_torch_is_too_old(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import torch\ntorch.__version__ = '2.13.0+cu126'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (problem,) = run_model_check(Settings(), ["--model.name=module:recipe"], ranks=1).problems
    assert problem.startswith(f"recipes need torch 2.16, but {sys.prefix} has 2.13.0+cu126: use a TOML config")


def test_example_for_torchtitans_own_program_names_its_version_before_an_import_fails(tmp_path, monkeypatch):
    install(tmp_path, "0.4.0")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = sys.executable, "-c", "import examples.torchft_recipes"
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=False)
    assert result.stderr.startswith("error: examples.torchft_recipes needs torchtitan 0.5; run")
