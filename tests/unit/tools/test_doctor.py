"""Tests of the checks that `launcher doctor` runs on the login node."""

from __future__ import annotations

import dataclasses
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from launcher.config.setting_layers import resolve_settings
from launcher.config.settings import Settings
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import Node
from launcher.tools import doctor
from launcher.tools.check_result import FAILED, OK, UNKNOWN, WARNING
from tests.support.doctor_cluster import NODE, TRAINING, FakeCluster, run_checks
from tests.support.fake_commands import FakeRun


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    options = {"replicas": 4, "outputs": tmp_path}
    return resolve_settings({**options, "sbatch_flags": "--signal=B:USR2@900"}, {})


def test_doctor_runs_the_alert_command_and_reports_its_failure(settings: Settings, tmp_path: Path) -> None:
    assert list(doctor.check_alert_delivery(settings)) == []

    alert_command = f'echo "$ALERT_TEXT" > {tmp_path}/told'
    (sent,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": alert_command}))
    assert sent.status == OK
    assert "this is a test" in (tmp_path / "told").read_text()

    (failed,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": "echo no_text; exit 22"}))
    assert (failed.status, failed.message) == (FAILED, "exit code 22: no_text")


def test_doctor_needs_no_config_file_for_a_script_run(settings: Settings, tmp_path: Path) -> None:
    script = tmp_path / "my_train.py"
    script.touch()
    custom_settings = settings.model_copy(
        update={"script": str(script), "config": Path("/nowhere"), "sbatch_flags": []}
    )
    assert [*map(str, doctor.check_training_config(custom_settings))] == [f"ok       training: {script}"]


def test_doctor_reports_unreachable_slurm_as_unknown(settings: Settings) -> None:
    run = FakeCluster(None)
    run.on("sinfo", code=1, err="slurm_load_node error: Unable to contact slurm controller")
    assert [finding.status for finding in run_checks(settings, run).values()] == [UNKNOWN]


def test_doctor_warns_about_distant_job_start_time() -> None:
    tomorrow = datetime.now() + timedelta(hours=20)
    assert (
        doctor.check_start_time(f"Slurm would start it at {tomorrow:%Y-%m-%dT%H:%M:%S} using 2 processors").status == OK
    )
    assert doctor.check_start_time("Slurm would start it at 2099-01-01T00:00:00 using 2 processors").status == WARNING


def test_doctor_reports_how_many_groups_fit_and_fails_if_all_nodes_are_drained(settings: Settings) -> None:
    nodes = [Node(name=str(n), state="idle", gpus=8) for n in range(4)]
    assert doctor.check_node_capacity(settings, nodes).status == OK
    large = settings.model_copy(update={"nodes_per_replica": 2})
    assert "room for 2 replica groups" in str(doctor.check_node_capacity(large, nodes))
    down = [dataclasses.replace(node, state="drain") for node in nodes]
    assert doctor.check_node_capacity(settings, down).status == FAILED


def test_doctor_warns_if_qos_limit_allows_fewer_groups_than_requested(settings: Settings, fake_run: FakeRun) -> None:
    fake_run.on("sacctmgr", out="normal|cpu=900,gres/gpu=16,node=9||\n")
    finding = doctor.check_qos_limits(settings, Slurm(fake_run))
    assert (finding.status, finding.message) == (
        WARNING,
        "QOS normal (if you use a different one, set `qos`) lets you run 2 of 4 replica groups",
    )


def test_doctor_warns_about_public_lighthouse_address_unless_lighthouse_url_is_given(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "public_address", lambda host: "93.184.1.1")
    (finding,) = doctor.check_lighthouse_exposure(settings)
    assert (finding.status, "93.184.1.1" in finding.message) == (WARNING, True)
    assert not [*doctor.check_lighthouse_exposure(settings.model_copy(update={"lighthouse": "http://10.0.0.1:1"}))]


@pytest.mark.parametrize(("parameters", "skipped"), [(0, ["model"]), (NODE["parameters"], [])])
def test_doctor_reports_skipped_model_check_as_unknown(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, skipped: list[str]
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    assert [result.check for result in doctor.check_training_config(settings) if result.status == UNKNOWN] == skipped


@pytest.mark.parametrize(("parameters", "code"), [(NODE["parameters"], 0), (0, 4)])
def test_doctor_exits_with_4_if_model_check_is_skipped_but_with_0_if_only_node_checks_are(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, code: int
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    monkeypatch.setattr(doctor, "Slurm", lambda env: Slurm(FakeCluster("")))
    lines: list[str] = []
    assert doctor.run_doctor(settings, {}, lines.append, count=0, wait=1) == code
    text = "\n".join(lines)
    assert "unknown  a node: not checked" in text
    assert "unknown  network between nodes: not checked" in text
    assert "ok       transport: the replica groups will exchange gradients over NCCL" in text
