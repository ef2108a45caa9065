"""Checkpoints and uploads contain no secret, and a resume neither guesses one nor uploads to a stranger's storage."""

import dataclasses
import json
import shutil
from pathlib import Path

import pytest

from launcher.checkpoints.run_files import preserve_run_files
from launcher.cli.submit_command import CommandLine, SubmitRequest, run_submit_command
from launcher.common.errors import KitError, UsageError
from launcher.config import titan_config
from launcher.config.missing_secrets import check_export_secrets
from launcher.extras.object_storage.uploader import upload_run
from launcher.monitor.exporters.event_commands import restore_command
from launcher.replica_group.join import load_task_manifest
from launcher.run.run_secrets import for_display, shown_notes, with_secrets
from tests.support import resumes
from tests.support.resumes import submit

pytestmark = pytest.mark.torch
COMMANDS = {"on_alert": ": https://hooks.invalid/PRIVATE", "after_checkpoint": ": --token PRIVATE"}
DESCRIPTION = "data from https://me:PRIVATE-1@data.invalid"
FLAG = "--metrics.save_tb_folder=password=PRIVATE-2"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    Path("bucket").mkdir()


@pytest.fixture
def saved():
    Path("c.toml").write_text(f'{resumes.CONFIG}[job]\ndescription = "{DESCRIPTION}"\n')
    first = submit(FLAG, **COMMANDS)
    first.save(3)
    return first


def bucket_url():
    return f"file://{Path('bucket').absolute()}"


def leaks(folder):
    assert list(Path(folder).rglob("run.json"))
    return {path.name for path in Path(folder).rglob("*") if path.is_file() and b"PRIVATE" in path.read_bytes()}


def trained_values(submitted):
    """Parse the run's files as a rank does."""
    config = resumes.parse_with_torchtitan(submitted.run.config, submitted.run.manifest().extra_args)
    return config.job.description, config.metrics.save_tb_folder


def commands(submitted):
    manifest = with_secrets(submitted.run.manifest(), submitted.run)
    return {name: getattr(manifest, name) for name in COMMANDS}


def make_format_3(saved):
    """Store the secrets as versions up to 1.15 did."""
    saved.edit_manifest(**dataclasses.asdict(with_secrets(saved.run.manifest(), saved.run)) | {"format": 0})
    saved.run.record.unlink()
    for folder in saved.run.path, saved.run.checkpoints / "step-3":
        shutil.copy("c.toml", folder / "config.toml")
    shutil.copy(saved.run.manifest_path, saved.run.checkpoints / "step-3")


def test_owners_resumes_and_replay_get_the_secrets_which_only_their_records_contain(saved):
    second = submit(resume=saved.run.checkpoints / "step-3")
    second.save(4)
    third = submit(resume=second.name)
    replay = submit(replay=saved.name)
    for submitted in saved, third, replay:
        assert trained_values(submitted) == (DESCRIPTION, "password=PRIVATE-2")
    assert commands(third) == COMMANDS
    assert "no setting changes" in third.text
    assert leaks("outputs") == {"settings.json"}


def test_resume_that_changes_the_secrets_shows_neither_version(saved):
    resumed = submit("--metrics.save_tb_folder=password=PRIVATE-3", resume=saved.name, on_alert=": PRIVATE too")
    assert "--on-alert changes" in resumed.text
    assert "metrics.save_tb_folder changes" in resumed.text
    assert "PRIVATE" not in resumed.text
    assert trained_values(resumed)[1] == "password=PRIVATE-3"
    assert leaks("outputs") == {"settings.json"}


def test_value_of_a_secret_variable_stays_hidden_in_a_resume_from_another_shell(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "PRIVATE-of-a-variable")
    first = submit("--job.description=PRIVATE-of-a-variable")
    first.save(3)
    monkeypatch.delenv("HF_TOKEN")
    assert trained_values(submit(resume=first.name))[0] == "PRIVATE-of-a-variable"
    assert leaks("outputs") == {"settings.json"}


def preview(mode, *args, resume="", replay="", config="", **options):
    line = CommandLine(options=options, args=args, config=config, recipe="", profile="")
    modes = {"dry_run": mode == "dry run", "explain": mode == "explain"}
    request = SubmitRequest(line=line, resume=resume, replay=replay, weights="", skip_steps=0, is_local=False, **modes)
    assert run_submit_command(request, line.to_settings(), print) == 0


@pytest.mark.parametrize("mode", ["dry run", "explain"])
@pytest.mark.parametrize("source", ["new", "resume", "resume with a config", "replay"])
def test_preview_prints_no_given_or_restored_secret(saved, monkeypatch, capsys, mode, source):
    monkeypatch.setenv("HF_TOKEN", "PRIVATE-of-a-variable")
    flags = FLAG, "--job.description=PRIVATE-of-a-variable"
    first = submit(*flags, **COMMANDS)
    first.save(3)
    if source == "new":
        preview(mode, *flags, config="c.toml", replicas="2", ranks_per_node="1", **COMMANDS)
    else:
        monkeypatch.delenv("HF_TOKEN")
        preview(mode, config="c.toml" if "config" in source else "", **{source.split()[0]: first.name})

    output = "".join(capsys.readouterr())
    assert "PRIVATE" not in output
    assert "--job.description=<tft-secret>" in output


def test_resume_of_a_copy_is_rejected_until_it_passes_each_secret(saved):
    copy = shutil.copytree(saved.run.checkpoints / "step-3", "received")
    with pytest.raises(UsageError, match=r"add `--job.description=VALUE --metrics.save_tb_folder=VALUE`"):
        submit(resume=copy)
    with pytest.raises(UsageError, match=r"add `--job.description=VALUE`"):
        submit(FLAG, resume=copy)

    resumed = submit(FLAG, "--job.description=mine", resume=copy)
    assert trained_values(resumed) == ("mine", "password=PRIVATE-2")
    assert commands(resumed) == dict.fromkeys(COMMANDS, "")
    assert "--on-alert changes to none" in resumed.text
    assert load_task_manifest(resumed.run)


def test_new_run_from_a_checkpoints_config_is_rejected(saved):
    with pytest.raises(UsageError, match=r"job\.description"):
        submit(config=str(saved.run.checkpoints / "step-3" / "config.toml"))
    assert trained_values(submit(config=str(saved.run.config)))[0] == DESCRIPTION


def test_purged_record_is_restored_or_else_nothing_runs_with_a_placeholder(saved):
    preserve_run_files(saved.run)
    saved.run.record.unlink()
    with pytest.raises(UsageError, match=r"settings\.json"):
        load_task_manifest(saved.run)
    with pytest.raises(KitError, match=r"settings\.json"):
        restore_command(saved.run.manifest().on_alert, saved.run)
    with pytest.raises(UsageError, match="VALUE"):
        submit(replay=saved.name)
    assert commands(submit(FLAG, "--job.description=a", resume=saved.name)) == dict.fromkeys(COMMANDS, "")

    preserve_run_files(saved.run)
    assert saved.run.record.stat().st_mode & 0o777 == 0o600
    assert load_task_manifest(saved.run)
    assert commands(saved) == COMMANDS


def test_export_of_a_copy_needs_only_the_secrets_of_the_model(saved, capsys):
    config = saved.run.checkpoints / "step-3" / "config.toml"
    check_export_secrets(config, [])
    assert "without the secret in job.description" in capsys.readouterr().err
    with pytest.raises(UsageError, match=r"model\.layout_key"):
        check_export_secrets(config, ["--model.layout_key=<tft-secret.model.layout_key>"])


def test_run_of_an_earlier_version_keeps_its_secrets_but_its_copies_have_none(saved):
    make_format_3(saved)
    assert trained_values(saved) == (DESCRIPTION, "password=PRIVATE-2")
    saved.edit_manifest(plan_notes=["train.py will run with the flags --hub_token PRIVATE"])
    assert "PRIVATE" not in str([for_display(saved.run.manifest()), shown_notes(saved.run.manifest())])
    resumed = submit(resume=saved.name)
    assert (trained_values(resumed), commands(resumed)) == (trained_values(saved), COMMANDS)
    assert leaks(resumed.run.path) == {"settings.json"}

    upload_run(saved.run, bucket_url())
    assert len(list(Path("bucket").rglob("run.json"))) == 2
    assert not leaks("bucket")
    assert titan_config.load_toml(Path("bucket", saved.name, "config.toml"))["optimizer"] == {"lr": 8e-4}

    shutil.copy(saved.run.manifest_path, Path("bucket", saved.name))  # The earlier version had started the upload.
    assert not leaks(saved.save(4))
    upload_run(saved.run, bucket_url())
    assert not leaks(Path("bucket", saved.name, "checkpoint", "step-4"))


@pytest.fixture
def uploaded():
    first = submit(storage=bucket_url())
    first.save(3)
    upload_run(first.run, bucket_url())
    return first


@pytest.mark.parametrize("source", ["{name}", "{url}/{name}", "{url}/{name}/", "{url}/{name}/checkpoint/step-3"])
def test_resume_of_own_run_or_from_its_bucket_keeps_uploading_and_names_the_storage(uploaded, source):
    source = source.format(name=uploaded.name, url=bucket_url())
    resumed = submit(resume=source)
    assert resumed.run.manifest().storage == f"{bucket_url()}/{resumed.name}"
    assert f"uploaded to {bucket_url()}" in resumed.text
    assert not submit(resume=source, storage="off").run.manifest().storage


@pytest.mark.parametrize("origin", ["received checkpoint", "sender's bucket", "bucket that names another one"])
def test_resume_never_uploads_to_a_storage_that_its_user_did_not_choose(uploaded, origin):
    source = f"{bucket_url()}/{uploaded.name}"
    if origin == "received checkpoint":
        source = shutil.copytree(uploaded.run.checkpoints / "step-3", "received")
    elif origin == "sender's bucket":
        for path in Path("bucket").rglob("run.json"):
            path.write_text(json.dumps(json.loads(path.read_text()) | {"submitted_by": "sender"}))
    else:
        source = f"file://{shutil.copytree(Path('bucket', uploaded.name), Path('mirror').absolute())}"

    resumed = submit(resume=source)
    assert not resumed.run.manifest().storage
    assert "checkpoints are not uploaded. Pass --storage to keep it" in resumed.text
    assert submit(resume=source, storage=bucket_url()).run.manifest().storage
