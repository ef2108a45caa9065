"""A resume keeps its run's name, and does not change its config unnoticed."""

from pathlib import Path

from launcher.jobs.resume import resolve_run_settings
from tests.support.resumes import CONFIG, set_up, submit


def test_resume_keeps_the_name_unless_it_has_its_own(tmp_path, monkeypatch):
    set_up(tmp_path, monkeypatch)
    first = submit(name="fast")
    first.save(10)
    assert submit(resume=first.name).run.job_name() == "fast"
    assert submit(resume=first.name, name="other").run.job_name() == "other"


def test_resume_warns_if_an_exported_config_replaces_that_of_the_run(tmp_path, monkeypatch):
    set_up(tmp_path, monkeypatch)
    first = submit()
    first.save(10)
    Path("other.toml").write_text(CONFIG)
    for config, has_warning in [("other.toml", True), ("c.toml", False), ("", False)]:
        lines = []
        resolve_run_settings({}, {"TFT_CONFIG": config}, "", first.name, lines.append)
        assert any("unset TFT_CONFIG" in line for line in lines) == has_warning
