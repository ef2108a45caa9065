"""A resume and a replay take their run's modules and variables. Only the command line replaces either."""

import importlib
import sys
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.copy_finder import importing_copies
from launcher.config.run_record import RunRecord
from launcher.config.sbatch_inputs import to_task_env
from launcher.jobs.resume import resolve_run_settings
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from launcher.run.module_copies import read_module, store_modules, stored_modules
from tests.support import resumes
from tests.support.resumes import submit

ORIGINAL, EDITED = b"WEIGHT = 1\n", b"WEIGHT = 100\n"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    Path("mine.yaml").write_text("variables: {A: a, B: b}\n")
    Path("my_loss.py").write_bytes(ORIGINAL)


def saved(*flags, **options):
    run = submit(*flags, **options)
    store_modules(run.run, {"my_loss": str(Path("my_loss.py").absolute())})  # As its first rank does.
    run.save(run.run.manifest().initial_step + 10)
    run.run.finished.touch()
    return run


def variables_of(run):
    return RunRecord.load(run.run).settings.variables


def test_resume_after_an_edit_needs_a_choice():
    first = saved()
    assert "my_loss" not in submit(resume=first.name).text
    Path("my_loss.py").write_bytes(EDITED)
    with pytest.raises(UsageError, match=r"my_loss\. Add --code saved .* or --code current"):
        submit(resume=first.name)

    for choice, source in ("saved", ORIGINAL), ("current", EDITED):
        resumed = saved(resume=first.name, code=choice)
        assert read_module(resumed.run, "my_loss").source == source
        assert f"changed since {first.name} copied them: my_loss" in resumed.text
    submit(resume=resumed.name)  # The bug fix is now the run's code.


def test_resume_from_a_second_clone_notices_its_module(tmp_path):
    first = saved()
    (tmp_path / "clone").mkdir()
    (tmp_path / "clone/my_loss.py").write_bytes(EDITED)
    Path("my_loss.py").unlink()
    with pytest.raises(UsageError, match="--code saved"):
        submit(resume=first.name, env={"PYTHONPATH": str(tmp_path / "clone")})
    assert read_module(submit(resume=first.name).run, "my_loss").source == ORIGINAL


def test_job_script_resumes_with_the_copies():
    first = saved()
    Path("my_loss.py").write_bytes(EDITED)
    assert resolve_run_settings({}, {}, "", first.name, is_job_script=True).code_run == str(first.run.path.absolute())


@pytest.mark.parametrize("from_checkpoint", [False, True])
def test_replay_ignores_edits_and_the_shell(from_checkpoint):
    first = saved(profile="mine.yaml")
    Path("my_loss.py").write_bytes(EDITED)
    shell = {"A": "other", "TFT_EXTRA_ARGS": "--optimizer.lr=0.5", "TFT_CODE": "current"}

    replay = submit(replay=first.name, resume=first.name if from_checkpoint else "", env=shell)

    assert read_module(replay.run, "my_loss").source == ORIGINAL
    assert (variables_of(replay), replay.config.optimizer.lr) == ({"A": "a", "B": "b"}, 8e-4)
    with pytest.raises(UsageError, match="repeats a run exactly"):
        submit(replay=first.name, code="current")


def test_teammate_replays_only_with_equal_files_and_never_runs_the_copies(monkeypatch):
    first = saved(profile="mine.yaml")
    first.edit_manifest(submitted_by="teammate")
    first.run.signature.parent.mkdir(exist_ok=True)
    first.run.signature.write_text('{"module my_loss": "sha256:1"}')
    code = {"module my_loss": "sha256:1"}
    monkeypatch.setattr(checks, "run_model_check", lambda *_: ModelCheckResult(code=code))

    replay = submit(replay=first.name)
    assert (stored_modules(replay.run), variables_of(replay)) == (set(), {})

    code["module my_loss"] = "sha256:2"
    with pytest.raises(UsageError, match="module my_loss"):
        submit(replay=first.name)


def test_checks_import_the_copies_and_leave_the_process_and_the_old_run_unchanged(monkeypatch, tmp_path):
    first = saved()
    Path("my_loss.py").write_bytes(EDITED)
    Path("my_other.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    try:
        assert importlib.import_module("my_loss").WEIGHT == 100
        with importing_copies(str(first.run.path)):
            assert importlib.import_module("my_loss").WEIGHT == 1
            importlib.import_module("my_other")
        assert importlib.import_module("my_loss").WEIGHT == 100
    finally:
        for name in ("my_loss", "my_other"):
            sys.modules.pop(name, None)
    assert stored_modules(first.run) == {"my_loss"}


@pytest.mark.parametrize(
    ("profile", "expected", "change"),
    [
        ("variables: {A: a}", {"A": "a"}, "it removes B"),
        ("variables: ''", {}, "it removes A, B"),
        ("keep_every: 10", {}, "it removes A, B"),
        ("variables: {A: new, B: b, C: c}", {"A": "new", "B": "b", "C": "c"}, "it adds C; it changes A"),
    ],
)
def test_named_profile_replaces_all_variables(profile, expected, change):
    first = saved(profile="mine.yaml")
    Path("mine.yaml").write_text(profile)
    resumed = submit(resume=first.name, profile="mine.yaml")
    assert variables_of(resumed) == expected
    assert f"replaces the variables of {first.name}: {change}" in resumed.text


def test_variables_of_a_run_file_stay_unless_the_command_line_names_others():
    Path("run.yaml").write_text("config: c.toml\nvariables: {C: c}\n")
    first = saved(config="run.yaml", profile="mine.yaml")
    Path("longer.yaml").write_text("flags: --training.steps 200\n")
    for options in ({}, {"config": "longer.yaml"}, {"config": "run.yaml", "profile": "mine.yaml"}):
        assert variables_of(submit(resume=first.name, **options)) == {"A": "a", "B": "b", "C": "c"}
    assert "it removes C" in submit(resume=first.name, profile="mine.yaml").text


def test_shell_changes_no_variable_except_those_of_wandb():
    Path("mine.yaml").write_text("variables: {A: a, WANDB_PROJECT: old}\n")
    first = saved(profile="mine.yaml")
    Path("other.yaml").write_text("variables: {C: c}\n")
    shell = {"A": "other", "WANDB_PROJECT": "new", "TFT_PROFILE": "other.yaml"}
    lines = []

    settings = resolve_run_settings({}, shell, "", first.name, lines.append)

    task = shell | to_task_env(settings, shell)
    assert (task["A"], task["WANDB_PROJECT"], task.get("C")) == ("a", "new", None)
    assert "has other values for A, C" in "\n".join(lines)
