"""The kind of a run, and the warnings about settings that do not apply to it."""

import subprocess
import sys
from pathlib import Path

import pytest

from launcher.config.setting_layers import resolve_settings
from launcher.config.settings import OPTIONS
from launcher.preflight import unused_settings
from launcher.run.manifest import Manifest
from launcher.run.run_kind import RunKind

BUILTIN, SCRIPT, TORCHFT_COMMAND, PLAIN_COMMAND = RunKind
OPTIONS_BY_KIND = {
    BUILTIN: {"replicas": "2"},
    SCRIPT: {"replicas": "2", "script": "train.py"},
    TORCHFT_COMMAND: {"replicas": "2", "script": "train.py", "command": "1", "python": "python3"},
    PLAIN_COMMAND: {"script": "train.py", "command": "1", "python": "python3"},
}
USER_CODE = {SCRIPT, TORCHFT_COMMAND, PLAIN_COMMAND}
#: For each option that some kinds ignore: a value, and those kinds. This is deliberately not derived from the code.
IGNORED_BY = {
    "script": ("train.py", {BUILTIN}),
    "resume_args": ("--resume", {BUILTIN, SCRIPT}),
    "hooks": ("off", {BUILTIN, SCRIPT}),
    "hang_after": ("60", {BUILTIN, SCRIPT, TORCHFT_COMMAND}),
    "spare_nodes": ("1", {BUILTIN, SCRIPT, TORCHFT_COMMAND}),
    "method": ("diloco", {PLAIN_COMMAND}),
    "sums": ("float8", USER_CODE),
    "batch_schedule": ("elastic", USER_CODE),
    "code": ("current", USER_CODE),
    "overlap": ("on", USER_CODE),
    "micro_batches_per_group": ("2", USER_CODE),
    "compare_every": ("8", USER_CODE),
    "max_skipped_steps": ("3", USER_CODE),
    "keep_every": ("10", USER_CODE),
    "storage": ("s3://bucket/run", USER_CODE),
    "after_checkpoint": ("true", USER_CODE),
    "start_wait": ("10", USER_CODE),
    "min_replicas": ("2", USER_CODE),
    "up_to": ("4", USER_CODE),
    "idle_flags": ("--qos=low", USER_CODE),
    "interfaces": ("ib0", {TORCHFT_COMMAND, PLAIN_COMMAND}),
    "replacements": ("off", {PLAIN_COMMAND}),
    "trust_local_users": ("on", {PLAIN_COMMAND}),
    "lighthouse": ("http://login:29510", {PLAIN_COMMAND}),
    "lighthouse_host": ("login", {PLAIN_COMMAND}),
    "lighthouse_port": ("29600", {PLAIN_COMMAND}),
}
VALUES = {"device": "cpu", "sbatch_flags": "--mem=1G"} | {name: value for name, (value, _) in IGNORED_BY.items()}


@pytest.mark.parametrize("kind", RunKind, ids=lambda kind: kind.name)
def test_settings_and_manifest_derive_same_run_kind_from_script_and_replicas(kind):
    settings = resolve_settings(OPTIONS_BY_KIND[kind], {})
    manifest = Manifest(
        run="tft-1",
        array_job_id=1,
        group_size=settings.num_array_tasks,
        ranks_per_group=1,
        config="",
        script=settings.script,
        python=settings.python,
        lighthouse="http://login:29510" if settings.replicas else "",
    )

    assert settings.kind is manifest.kind is kind


@pytest.mark.parametrize("kind", RunKind, ids=lambda kind: kind.name)
def test_option_produces_no_effect_warning_only_for_run_kinds_that_ignore_it(kind):
    warned = set()
    for name in OPTIONS:
        warnings = list(
            unused_settings.inapplicable_setting_warnings(resolve_settings({name: VALUES.get(name, "2")}, {}), kind)
        )
        if warnings:
            (warning,) = warnings
            assert f"--{name.replace('_', '-')} has no effect on {kind.value}" in warning
            warned.add(name)

    assert warned == {name for name, (_, kinds) in IGNORED_BY.items() if kind in kinds}


def test_unused_settings_from_profile_share_one_warning(tmp_path):
    profile = tmp_path / "site.yaml"
    profile.write_text("storage: s3://bucket/run\nkeep_every: 10\nsums: exact\npartition: h100\n")
    settings = resolve_settings(OPTIONS_BY_KIND[PLAIN_COMMAND], {}, str(profile))

    (warning,) = unused_settings.inapplicable_setting_warnings(settings, settings.kind)

    assert warning.endswith(f": keep_every, storage (from {profile})")


def test_checkpoint_options_produce_a_warning_when_checkpoints_are_off():
    (warning,) = unused_settings.checkpoint_setting_warnings(resolve_settings({"storage": "s3://bucket/run"}, {}))

    assert "--storage has no effect because checkpoints are off" in warning


@pytest.mark.parametrize("cluster", ["local", "slurm"])
def test_submit_dry_run_succeeds_and_warns_about_options_that_have_no_effect(cluster, tmp_path: Path):
    (tmp_path / "job.sh").write_text("#!/bin/bash\necho training\n")
    (tmp_path / "sbatch").write_text("#!/bin/sh\necho 1\n")
    (tmp_path / "sbatch").chmod(0o755)
    options = ["--storage=s3://bucket/run", "--partition=h100", "--device=cpu", f"--cluster={cluster}"]

    result = subprocess.run(
        [sys.executable, "-m", "launcher", "submit", "--dry-run", *options, "--", "bash", "job.sh"],
        cwd=tmp_path,
        env={"PATH": f"{tmp_path}:{Path(sys.executable).parent}:/usr/bin:/bin"},
        capture_output=True,
        text=True,
        timeout=100,
    )

    assert result.returncode == 0, result.stderr
    assert "--storage has no effect" in result.stderr
    assert ("--partition has no effect" in result.stderr) == (cluster == "local")


def test_unused_setting_warning_names_environment_variables_except_those_of_the_sandbox_shell():
    env = {"TFT_CONFIG": "configs/debug-cpu.toml", "TFT_LIGHTHOUSE_HOST": "login", "TFT_KEEP_EVERY": "10"}
    settings = resolve_settings(OPTIONS_BY_KIND[PLAIN_COMMAND], env)

    (warning,) = unused_settings.inapplicable_setting_warnings(settings, settings.kind)

    assert warning.endswith(": keep_every (from $TFT_KEEP_EVERY)")


def test_minimum_step_time_applies_to_a_script() -> None:
    settings = resolve_settings({"script": "train.py", "replicas": "2"}, {"TFT_MIN_STEP_SECONDS": "0.1"})
    assert not [*unused_settings.inapplicable_setting_warnings(settings, settings.kind)]


def test_submit_warns_about_an_empty_profile(tmp_path: Path) -> None:
    (tmp_path / "mine.yaml").write_text("# partition: h100\n")
    options = ["--dry-run", "--profile=mine.yaml", "--cluster=local", "--device=cpu"]
    command = [sys.executable, "-m", "launcher", "submit", *options, "--", "true"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=True)
    assert "warning: the profile mine.yaml is empty" in result.stderr
