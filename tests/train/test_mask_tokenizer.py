"""A model with document masks restarts after the folder of its initial weights was deleted."""

from pathlib import Path

import pytest


@pytest.mark.usefixtures("cpu")
def test_masks_use_the_datasets_tokenizer_if_the_configured_folder_is_gone(debug_corpus: Path, tmp_path: Path) -> None:
    from launcher.train.titan.config import build_tokenizer, load_config

    gone = str(tmp_path / "model")
    config = load_config([f"--model.hf_assets_path={gone}", f"--training.dataset_path={debug_corpus}"])
    assert build_tokenizer(config).eos_id == 1
    assert config.model.hf_assets_path == gone
