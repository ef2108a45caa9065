"""TFT_PROFILE in the commands that have no settings."""

import os
import subprocess
import sys

from launcher.cli.profile_defaults import profile_defaults


def test_status_searches_the_outputs_of_the_profile(tmp_path):
    (tmp_path / "mine.yaml").write_text("outputs: elsewhere\n")
    env = {**os.environ, "TFT_PROFILE": "mine.yaml"}
    argv = [sys.executable, "-m", "launcher", "status"]
    result = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert str(tmp_path / "elsewhere") in result.stderr


def test_environment_overrides_the_profile(tmp_path):
    profile = tmp_path / "mine.yaml"
    profile.write_text("outputs: elsewhere\nvariables: {WANDB_PROJECT: llama}\n")
    env = {"TFT_PROFILE": str(profile), "TFT_OUTPUTS": "here"}
    assert profile_defaults("dashboard", env) == {"WANDB_PROJECT": "llama"}
    assert profile_defaults("submit", env) == {}


def test_missing_profile_is_only_a_warning(capsys):
    assert profile_defaults("cancel", {"TFT_PROFILE": "gone"}) == {}
    assert "ignoring TFT_PROFILE=gone" in capsys.readouterr().err
