"""Fixtures for the unit tests: runs, tasks, working directories, a fake NVML and a lighthouse."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from launcher.common.events.event_types import LaunchEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.protocol.torchft_adapter import load_native_module
from launcher.creation.task_record import Task, find_run
from launcher.lighthouse.client import parse_url
from launcher.node import gpus
from launcher.node.task_context import TaskContext
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from launcher.replica_group.join import join_run
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.task import check_and_create_run
from tests.support.data_files import write_tokens
from tests.support.fake_commands import FakeRun
from tests.support.nvml import Nvml
from tests.support.paths import FIXTURES
from tests.support.recorded_logs import unpack_recording
from tests.support.slurm_queue import FAILED_TASKS_QUERY, QUEUED_ARRAYS_QUERY, set_task_states
from tests.support.standalone_logs import GROUP_LOGS, LIGHTHOUSE_LOG, status_from_logs
from tests.support.task_start import CONFIG, TASK


@pytest.fixture(params=sorted(path.name.partition(".")[0] for path in FIXTURES.glob("*.tar.xz")))
def recorded_logs(request: pytest.FixtureRequest) -> Path:
    """The directory with the logs of each recorded failure."""
    return unpack_recording(request.param)


@pytest.fixture(autouse=True)
def _stub_model_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the model check, which takes seconds to import torch. tests/train/test_model_check.py covers it."""
    monkeypatch.setattr(checks, "run_model_check", lambda *args: ModelCheckResult(vocabulary=2048))


@pytest.fixture(scope="session")
def lighthouse_url() -> Iterator[str]:
    """The URL of a running lighthouse."""
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    yield f"http://127.0.0.1:{parse_url(server.address())[1]}"
    server.shutdown()


@pytest.fixture
def recorded_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """A finished run in which group 1 lost its node and recovered.

    The run's lighthouse is not queried, because another program may now use its port.
    """
    monkeypatch.setattr("launcher.lighthouse.registry.connection_problem", lambda url: "Connection refused")
    run = Outputs(tmp_path).run_for_array(5183502)
    shutil.copytree(unpack_recording("node-down"), run.path)
    return run


@pytest.fixture
def run_with_lost_group(recorded_run: RunDir) -> RunDir:
    """The recorded run, truncated to the time at which group 1 is lost."""
    lines = recorded_run.events(1).read_text().splitlines(keepends=True)
    exit_line = next(number for number, line in enumerate(lines) if '"exit"' in line)
    recorded_run.events(1).write_text("".join(lines[:exit_line]))

    log = recorded_run.path / "lighthouse.log"
    text = log.read_text()
    rejoin_offset = text.index("Quorum! Quorum { quorum_id: 3,")
    log.write_text(text[: text.rindex("\n", 0, rejoin_offset) + 1])
    return recorded_run


@pytest.fixture
def failed_run(run: RunDir, fake_run: FakeRun) -> RunDir:
    """A run whose only task has failed, and is about to be requeued by the guardian."""
    record_event(run.events(0), LaunchEvent(), replica=0, attempt=1)
    set_task_states(fake_run, "FAILED")
    fake_run.on(*QUEUED_ARRAYS_QUERY)
    fake_run.on("squeue", "--all", "--me")
    fake_run.on(*FAILED_TASKS_QUERY, out="50\n")
    return run


@pytest.fixture(scope="module")
def reference_status() -> dict[str, Any]:
    return status_from_logs(LIGHTHOUSE_LOG, *GROUP_LOGS)


@pytest.fixture
def env(hostile_dir: Path, lighthouse_url: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The environment of a task, with a config, a tokenizer and data in a directory whose name needs quoting."""
    monkeypatch.chdir(hostile_dir)
    Path("config.toml").write_text(CONFIG)
    Path("tokenizer").mkdir()
    Path("tokenizer/tokenizer.json").write_text("{}")
    write_tokens(Path("corpus/a"), [1] * 2049)
    return {**TASK, "TFT_CONFIG": "config.toml", "TORCHFT_LIGHTHOUSE": lighthouse_url}


@pytest.fixture
def join_task(fake_run: FakeRun) -> Callable[..., TaskContext]:
    fake_run.on("squeue")
    fake_run.on("scontrol", "show", "job", out="JobId=51 TimeLimit=UNLIMITED")

    def join(env: Mapping[str, str], *script: str) -> TaskContext:
        task = Task(mode="replica", words=(), script="", env=env)
        run = find_run(task) or task.shell_outputs.run_for_array(int(env["SLURM_ARRAY_JOB_ID"]))
        return join_run(run, env, Slurm(fake_run), check_and_create_run, script)

    return join


@pytest.fixture
def nvml(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Nvml:
    monkeypatch.chdir(tmp_path)
    nvml = Nvml()
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    monkeypatch.setattr(gpus, "MEMORY_RELEASE_TIMEOUT_SECONDS", 0.0)
    return nvml


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty project directory."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with stub programs and train.py, and make it the only entry of PATH."""
    for name in ("torchrun", "accelerate", "deepspeed", "srun", "sbatch", "uv", "env", "run.sh", "python3", "nsys"):
        program = tmp_path / name
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
    (tmp_path / "train.py").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path
