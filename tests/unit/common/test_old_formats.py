"""Conversions of what earlier versions stored. ``tests/e2e/test_formats.py`` opens and resumes complete samples."""

import json
from dataclasses import replace

import pytest

from launcher.common import old_formats
from launcher.common.protocol.exit_causes import Cause
from launcher.config.run_record import RunRecord
from launcher.config.settings import Settings
from launcher.run.directory import Outputs
from tests.support.runs import MANIFEST

LOAD_FLAG = "--checkpoint.initial_load_path=old/checkpoint/step-10"


def upgraded(**stored):
    return old_formats.upgrade_manifest({"run": "tft-1", **stored})


def test_current_manifest_is_read_unchanged(tmp_path):
    manifest = replace(MANIFEST, extra_args=(LOAD_FLAG, "--checkpoint.no_initial_load_model_only"))
    run = Outputs(tmp_path).run_for_array(50)

    assert run.create(manifest) == manifest


def test_conventional_job_with_one_group_per_node_becomes_one_group():
    expected = {"is_conventional": True, "group_size": 1, "nodes_per_group": 4, "ranks_per_group": 32}
    assert upgraded(run="50", group_size=4, ranks_per_group=8).items() >= expected.items()


@pytest.mark.parametrize(("flags", "step"), [([], None), (["--checkpoint.no-initial-load-model-only"], 10)])
def test_initial_step_is_that_of_the_checkpoint_unless_only_its_weights_were_loaded(flags, step):
    assert upgraded(extra_args=[LOAD_FLAG, *flags]).get("initial_step") == step


def test_flag_overrides_the_config_file_for_determinism_and_the_samples_per_step():
    stored = {
        "settings": {"debug": {"deterministic": True}, "training": {"seq_len": 8}},
        "micro_batches": 2,
        "tokens_per_step": 64,
    }
    assert upgraded(**stored).items() >= {"deterministic": True, "samples_per_step": 8}.items()

    overridden = upgraded(**stored, extra_args=["--debug.no_deterministic", "--training.seq-len", "16"])
    assert (overridden.get("deterministic"), overridden["samples_per_step"]) == (None, 4)


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("rank 0 (pid 7) was killed by SIGKILL", Cause.CRASH),
        ("rank 0 (pid 7) exited with code 1: CUDA out of memory", Cause.OUT_OF_MEMORY),
        ("hung: did not join the quorum that others waited 9 s for", Cause.HANG),
        ("unfit node: the fan is off", Cause.UNFIT_NODE),
        ("its time limit is near", Cause.TIME_LIMIT),
        ("rank 0 (pid 7) exited: a gradient of step 7 is infinite", Cause.NOT_FINITE),
    ],
)
def test_exit_without_a_cause_gets_the_cause_that_its_reason_implies(reason, cause):
    assert old_formats.upgrade_event("exit", {"code": 1, "reason": reason})["cause"] == cause.name


def test_source_record_may_be_a_plain_path():
    assert old_formats.parse_source_record("/data/a.txt") == {"file": "/data/a.txt"}


def test_save_record_with_inode_numbers_still_identifies_its_files(tmp_path):
    (saved := tmp_path / "model.pt").touch()
    stored = {"files": {str(saved): saved.stat().st_ino, "about-to-be-written.pt": 0}}

    files = old_formats.upgrade_save_record(stored, files_in=None, identify=None)["files"]

    assert list(files) == [str(saved)]
    assert files[str(saved)] in old_formats.other_file_identities(str(saved))


def test_record_with_removed_settings_is_loaded(tmp_path):
    run = Outputs(tmp_path).run_for_array(50)
    RunRecord.of(Settings(keep_every=5)).save(run)
    stored = json.loads(run.record.read_text())
    stored["settings"] |= {"trainer": "kit", "alone": False}
    run.record.write_text(json.dumps(stored))

    assert RunRecord.load(run).settings.model_dump(exclude_unset=True) == {"keep_every": 5}
