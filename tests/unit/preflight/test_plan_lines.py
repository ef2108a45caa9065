"""The plan states the learning rate, the validation, the checkpoint interval, the length and whether export works."""

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.save_interval import SaveInterval, parse_save_interval
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from tests.support import resumes
from tests.support.resumes import submit


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


def test_plan_has_the_learning_rate_and_the_validation_set():
    text = submit("--lr_scheduler.min_lr_factor=1", "--validation.enable", "--validation.dataset=b").text
    assert "0.0008 after a warmup of 2 steps, and 0.0008 in the last step; weight decay 0.1" in text
    assert "b, on all samples of 8 tokens; every 10 steps and after the last step" in text
    assert "off: add `--validation.enable" in submit().text


def test_plan_warns_of_a_model_that_cannot_be_exported(monkeypatch):
    monkeypatch.setattr(checks, "run_model_check", lambda *_: ModelCheckResult(export_problem="x cannot be exported"))
    assert "warning: x cannot be exported" in submit().text


def test_budget_counts_the_smaller_steps_of_a_ramp():
    ramp = submit("--training.tokens=1000", batch_schedule="1:1,11:2,21:4")
    assert "at step 44\n44 steps read 1,008 tokens" in ramp.text
    assert submit("--training.tokens=100", batch_schedule="1:1,50:4").run.manifest().steps == 13


@pytest.mark.parametrize(("was_counted", "steps"), [(True, 34), (False, 32)])
def test_resume_with_the_same_budget_keeps_the_length_of_its_run(was_counted, steps):
    earlier = submit("--training.tokens=1000", batch_schedule="1:4,11:2,16:4")
    earlier.edit_manifest(recorded={"budget_counts_schedule": True} if was_counted else {})
    earlier.save(10)
    assert submit(resume="tft-1").run.manifest().steps == steps


@pytest.mark.parametrize(
    ("value", "interval"), [(500, (500, 0)), ("30m", (0, 1800)), ("1.5h", (0, 5400)), ("1h30m5s", (0, 5405))]
)
def test_interval_is_steps_or_a_duration(value, interval):
    assert parse_save_interval(value) == SaveInterval(*interval)


@pytest.mark.parametrize("value", [0, -5, 1.5, True, "", "0m", "30M", "30 m", "5m1h", "-1h", "1e3s", "0:30:00"])
def test_other_intervals_are_rejected(value):
    with pytest.raises(UsageError, match="a duration such as 90s, 30m or 1h30m"):
        parse_save_interval(value)


def test_duration_is_accepted_in_a_file_and_a_flag():
    Path("timed.toml").write_text('[checkpoint]\ninterval = "30m"')
    for flags, interval in ((), "30m"), (("--checkpoint.interval=20",), 20), (("--checkpoint.interval", "2h"), "2h"):
        assert resumes.parse_with_torchtitan(Path("timed.toml"), flags).checkpoint.interval == interval


def test_duration_is_planned_and_inherited():
    timed = submit("--checkpoint.interval=30m", keep_every=7)
    assert "every 30 min 00 s, keeping the latest 10 and one every 7 steps" in timed.text
    timed.save(14)
    manifest = submit(resume="tft-1").run.manifest()
    assert (manifest.save_every, manifest.save_seconds, manifest.keep_every) == (0, 1800, 7)
