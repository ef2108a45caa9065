"""`--from` takes the sizes that the user has not set from the initial weights."""

import shutil
from dataclasses import asdict
from pathlib import Path

import pytest

from launcher.checkpoints import hf_model
from launcher.config.settings import Settings
from launcher.preflight.summary import describe_adopted_sizes, describe_model
from tests.support import resumes
from tests.support.hf_models import LLAMA_1B_CONFIG, write_model
from tests.support.resumes import submit

SMALL = {**LLAMA_1B_CONFIG, "hidden_size": 128, "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 2048}
SIZES = {**hf_model.sizes_from_hf_config(SMALL), "head_dim": None}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    Path("c.toml").write_text(resumes.CONFIG.replace("sizes = { dim = 32, n_layers = 2, n_heads = 2 }", ""))
    write_model(tmp_path / "model", SMALL)
    resumes.write_tokenizer("model", "one", "two")


def test_sizes_reach_resumes_and_later_stages_after_the_folder_is_gone():
    run = submit(weights="model")
    checkpoint = run.save(10)
    shutil.rmtree("model")
    for each in run, submit(resume=run.name), submit(weights=checkpoint):
        assert asdict(each.config.model.sizes) == SIZES
    assert "model.sizes" not in submit(resume=run.name, config="c.toml").text


def test_first_checkpoint_gets_the_datasets_tokenizer_if_the_folder_is_gone():
    resumes.write_tokenizer("outputs/assets/a/tokenizer", "one", "two")
    run = submit(weights="model")
    shutil.rmtree("model")
    assert (run.save(10) / "tokenizer.json").is_file()


def test_sizes_that_the_user_set_are_kept():
    Path("c.toml").write_text(resumes.CONFIG)
    sizes = submit("--model.sizes.rope_theta=7", "--model.sizes.no_tied_embeddings", weights="model").config.model.sizes
    assert asdict(sizes) == {**SIZES, "dim": 32, "n_layers": 2, "rope_theta": 7, "tied_embeddings": False}


def test_plan_shows_the_adopted_sizes():
    run = submit(weights="model")
    (line,) = describe_adopted_sizes(run.config)
    assert "norm_eps 1e-05, rope_theta 500000, rope_factor 32, rope_low_freq_factor 1, " in line
    assert not list(describe_adopted_sizes(submit(weights=run.save(10)).config))


def test_separate_output_layer_is_not_tied(monkeypatch):
    monkeypatch.setattr(hf_model, "has_untied_head", lambda folder: True)
    assert not submit(weights="model").config.model.sizes.tied_embeddings


def test_other_model_gets_no_sizes():
    flags = ["--model.name=mine", "--model.sizes.dim=8", "--model.sizes.n_layers=1"]
    assert submit(*flags, weights="model").config.model.sizes.hidden_dim is None


def test_plan_names_the_flavor_only_if_it_has_its_own_sizes():
    resized = submit("--model.flavor=8B", weights="model").config
    assert describe_model(resized, Settings(config="c.toml"), 135) == "llama3, 135 parameters (c.toml)"
    longer = resumes.parse_quickly(Path("c.toml"), ["--model.flavor=8B", "--model.sizes.rope_theta=1e6"])
    assert describe_model(longer, Settings(config="c.toml"), 0) == "llama3 8B (c.toml)"
