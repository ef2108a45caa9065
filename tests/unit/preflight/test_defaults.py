"""A run keeps its weights unless the user has turned checkpoints off."""

from pathlib import Path

import pytest

from tests.support import resumes
from tests.support.resumes import submit


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


def write_checkpoint_section(section):
    Path("c.toml").write_text(resumes.CONFIG.partition("[checkpoint]")[0] + section)


@pytest.mark.parametrize(
    ("section", "flags", "kept"),
    [
        ("", [], 3),
        ("[checkpoint]\ninterval = 5", [], 3),
        ("[checkpoint]\nkeep_latest_k = 0", [], 0),
        ("", ["--checkpoint.keep-latest-k=5"], 5),
        ("[checkpoint]\nenable = true", [], 10),
        ("", ["--checkpoint.enable"], 10),
    ],
)
def test_run_and_its_resume_save_and_keep_what_the_user_chose(section, flags, kept):
    write_checkpoint_section(section)
    first = submit(*flags)
    first.save(20)
    for run in first, submit(resume=first.name):
        assert (run.run.manifest().saves, run.run.manifest().keep_latest) == (True, kept)
        assert (run.config.checkpoint.enable, run.config.checkpoint.keep_latest_k) == (True, kept)


@pytest.mark.parametrize(("section", "flags"), [("[checkpoint]\nenable = false", []), ("", ["--checkpoint.no-enable"])])
def test_file_or_flag_turns_checkpoints_off(section, flags):
    write_checkpoint_section(section)
    run = submit(*flags)
    assert not run.config.checkpoint.enable
    assert "off, so the weights will be lost" in run.text
