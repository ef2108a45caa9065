"""A resume keeps its run's software, settings and data, whatever the profile, the shell or the directory has."""

import json
import os
import shutil
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.run_record import RunRecord
from launcher.config.sbatch_inputs import to_task_env
from launcher.jobs.resume import resolve_run_settings
from tests.support import resumes
from tests.support.resumes import submit

SOFTWARE = {"modules": "nccl/2.27", "container": "train.sqsh", "environment": "other-env"}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "alice").mkdir()
    resumes.set_up(tmp_path / "alice", monkeypatch)


def saved(*flags, **options):
    run = submit(*flags, **options)
    run.save(run.run.manifest().initial_step + 10)
    run.run.finished.touch()
    return run


def settings_of(run):
    return RunRecord.load(run.run).settings


def software_of(settings):
    return {"modules": " ".join(settings.modules), "container": settings.container} | {
        "environment": str(settings.environment)
    }


def test_chain_of_resumes_keeps_the_software_until_it_is_cleared():
    Path("mine.yaml").write_text("variables: {NCCL_IB_HCA: mlx5_1}\n")
    run = saved(profile="mine.yaml", **SOFTWARE)
    for _ in range(2):
        run = saved(resume=run.name)
        assert software_of(settings_of(run)) == SOFTWARE
        assert settings_of(run).variables == {"NCCL_IB_HCA": "mlx5_1"}
        assert "--profile" not in run.text
    assert settings_of(submit(resume=run.name, container="")).container == ""


def test_run_of_format_3_passes_on_its_software():
    old = saved(**SOFTWARE, variables={"NCCL_IB_HCA": "mlx5_1"})
    old.run.submission.write_text(json.dumps({"environment": to_task_env(settings_of(old), {})}))
    old.run.record.unlink()
    resumed = settings_of(submit(resume=old.name))
    assert (software_of(resumed), resumed.variables) == (SOFTWARE, {"NCCL_IB_HCA": "mlx5_1"})


def test_other_users_run_selects_no_software():
    old = saved(**SOFTWARE)
    old.edit_manifest(submitted_by="mallory")
    resumed = settings_of(submit(resume=old.name))
    assert (resumed.modules, resumed.container) == ([], "")


@pytest.mark.parametrize("preset", [{"profile": "mine.yaml"}, {"env": {"TFT_EXTRA_ARGS": "--optimizer.lr=8e-4"}}])
def test_repeated_preset_does_not_undo_a_flag(preset):
    Path("mine.yaml").write_text("flags: --optimizer.lr 8e-4\n")
    run = saved("--optimizer.lr", "1e-4", **preset)
    for again in (preset, {}, preset):
        run = saved(resume=run.name, **again)
        assert run.config.optimizer.lr == 1e-4
        assert ("with --optimizer.lr 1e-4, and so does the resume" in run.text) is bool(again)
    run = saved("--optimizer.lr=2e-4", resume=run.name)
    assert submit(resume=run.name, **preset).config.optimizer.lr == 2e-4
    assert submit("--optimizer.lr=8e-4", resume=run.name, **preset).config.optimizer.lr == 8e-4


def test_new_value_in_the_environment_wins_also_if_it_returns_to_an_earlier_one():
    run = saved("--training.steps=100")
    for steps in (400, 100, 400):
        run = saved(resume=run.name, env={"TFT_EXTRA_ARGS": f"--training.steps {steps}"})
        assert run.config.training.steps == steps


def test_repeated_profile_does_not_undo_an_option_but_an_edited_one_applies():
    Path("mine.yaml").write_text("sums: float8\nkeep_every: 20\ncontainer: old.sqsh\n")
    run = saved(profile="mine.yaml", sums="exact", keep_every="0", container="")
    for profile in ("mine.yaml", "", "mine.yaml"):
        run = saved(resume=run.name, profile=profile)
        assert (settings_of(run).sums, settings_of(run).keep_every, settings_of(run).container) == ("exact", 0, "")
    Path("mine.yaml").write_text("sums: bfloat16\n")
    assert settings_of(submit(resume=run.name, profile="mine.yaml")).sums == "bfloat16"


def test_overridden_variable_does_not_reach_the_tasks():
    env = {"TFT_KEEP_EVERY": "20"}
    settings = resolve_run_settings({}, env, "", saved(env=env, keep_every="0").name)
    assert (env | to_task_env(settings, env))["TFT_KEEP_EVERY"] in ("", "0")


def test_leftover_config_variable_does_not_apply_the_next_experiments_edit():
    env = {"TFT_CONFIG": "c.toml"}
    run = saved(env=env, config="")
    Path("c.toml").write_text(resumes.CONFIG.replace("8e-4", "0.5"))
    for _ in range(2):
        run = saved(resume=run.name, env=env)
        assert run.config.optimizer.lr == 8e-4
        assert "to use that file, pass it as an argument" in run.text
    assert submit(resume=run.name, env=env, config="c.toml").config.optimizer.lr == 0.5
    shutil.copy("c.toml", "other.toml")
    assert submit(resume=run.name, env={"TFT_CONFIG": "other.toml"}).config.optimizer.lr == 0.5


DATA_FLAGS = [
    [],
    ["--training.dataset=b=1,a=3"],
    ["--training.dataset_path=outputs/assets/b"],
    ["--validation.enable", "--validation.dataset=b", "--validation.steps=1"],
    ["--validation.enable", "--validation.dataset=a,b", "--validation.steps=1"],
]


@pytest.mark.parametrize("flags", DATA_FLAGS)
@pytest.mark.parametrize("has_namesake", [False, True])
def test_colleague_resumes_with_the_original_token_files(tmp_path, flags, has_namesake):
    old = saved(*flags, outputs=str(tmp_path / "scratch"))
    expected = old.samples(11, 22)
    (tmp_path / "bob").mkdir()
    os.chdir(tmp_path / "bob")
    if has_namesake:
        resumes.write_dataset("outputs/assets/a", 7)

    resumed = saved(resume=old.run.path)

    assert resumed.samples(11, 20) + submit(resume=resumed.name).samples(21, 22) == expected
    assert f"is read from {tmp_path}/alice/outputs/assets/" in resumed.text


def test_token_files_are_found_in_a_moved_clone_and_a_local_copy_is_preferred(tmp_path):
    old = saved()
    expected = old.samples(11, 12)
    (tmp_path / "bob").mkdir()
    os.chdir(tmp_path / "bob")
    moved = (tmp_path / "alice").rename(tmp_path / "archive")
    path = moved / "outputs/torchft" / old.name
    assert submit(resume=path).samples(11, 12) == expected

    shutil.copytree(moved / "outputs/assets", "outputs/assets")
    assert "is read from" not in submit(resume=path).text


def test_colleagues_own_dataset_is_not_replaced(tmp_path):
    old = saved()
    (tmp_path / "bob").mkdir()
    os.chdir(tmp_path / "bob")
    resumes.write_dataset("outputs/assets/a", 7)
    assert "is read from" not in submit("--training.allow_changed_data", resume=old.run.path).text
    with pytest.raises(UsageError, match="other tokens"):
        submit("--training.dataset=a", resume=old.run.path)
