"""Runs that a user submits on simulated GPUs, with a faulty GPU or bad data, and with the Flight Recorder on."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.errors import CriticalError
from launcher.common.events import Event, read_events
from launcher.run.directory import RunDir
from tests.support.html import visible_text
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]

FLAGS = (
    "--experimental.custom_import=tests.gpu.faults",
    "--model.flavor=debugmodel",
    "--model.sizes.dim=64",
    "--model.sizes.n_layers=1",
    "--training.steps=6",
    "--comm.trace_buf_size=100",
    "--fault_tolerance.process_group_timeout_ms=60000",
)
TWO_GROUPS = "configs/debug-cpu.toml", "--replicas=2", "--ranks-per-node=2"


@dataclass(frozen=True)
class Result:
    """A run that has ended, and the output of `submit`."""

    run: RunDir
    output: str

    def events(self, replica: int, kind: str) -> list[Event]:
        return [event for event in read_events(self.run.events(replica).read_bytes()) if event.kind == kind]

    @property
    def fingerprint(self) -> str:
        return str(re.findall(r"weights after step 6: (\w+)", self.run.log(0, "out").read_text())[0])


Submit = Callable[..., Result]


@pytest.fixture(scope="module")
def submit(gpus: dict[str, str], workspace: Workspace) -> Submit:
    simulator = {
        "PYTHONPATH": os.pathsep.join([gpus["PYTHONPATH"], str(REPOSITORY)]),
        "SIMULATED_GPU": "late",
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
    }

    def run(*options: str, flags: tuple[str, ...] = (), code: int = 0, **faults: str) -> Result:
        argv = "submit", "--cluster=local", "--device=cuda", *options, "--", *FLAGS, *flags
        output = workspace.with_env(simulator | faults).launcher(*argv, code=code, timeout=400)
        (name,) = re.findall(r"^run (\S+): ", output, re.MULTILINE)
        return Result(workspace.outputs.find(name), output)

    return run


@pytest.fixture(scope="module")
def reference(submit: Submit) -> Result:
    """One healthy group that skips step 3."""
    return submit("configs/debug-cpu.toml", "--replicas=1", "--ranks-per-node=2", "--max-skipped-steps=1", BAD_DATA="3")


def assert_only_group_1_moved(result: Result, reason: str) -> None:
    moved = result.events(1, "exit")[0]
    assert (moved.get("cause"), moved.get("next")) == ("UNFIT_NODE", "requeued")
    assert reason in moved.get("reason")
    assert [event.get("code") for event in result.events(0, "exit")] == [0]


def test_nan_from_faulty_gpu_requeues_its_group_and_nan_from_data_skips_step(
    submit: Submit, reference: Result, workspace: Workspace
) -> None:
    result = submit(*TWO_GROUPS, "--max-skipped-steps=1", "--compare-every=2", BAD_DATA="3", BAD_GPU="5")

    assert_only_group_1_moved(result, f"a GPU of {os.uname().nodename} computed a non-finite gradient in step 5")
    assert [event.get("step") for event in result.events(0, "skipped")] == [3]
    assert result.fingerprint == reference.fingerprint
    assert all(event.get("mfu") is not None for event in result.events(0, "metrics"))

    assert "--compare-every 2 has no effect" in result.output
    workspace.launcher("report", result.run.name)
    for text in (result.output, visible_text(result.run.report.read_text())):
        assert "not bit-reproducible, and the check for silent data corruption is off" in text


def test_diverged_run_saves_last_good_step_and_resumes_from_it(submit: Submit, reference: Result) -> None:
    stopped = submit(*TWO_GROUPS, flags=("--checkpoint.enable",), code=CriticalError.exit_code, BAD_DATA="3")
    assert [event.get("cause") for replica in (0, 1) for event in stopped.events(replica, "exit")] == ["DIVERGES"] * 2
    assert [step for step, _ in list_checkpoints(stopped.run.path / "checkpoint")] == [2]

    options = f"--resume={stopped.run.name}", "--replicas=1", "--ranks-per-node=2", "--max-skipped-steps=1"
    assert submit(*options, BAD_DATA="3").fingerprint == reference.fingerprint


def test_group_that_runs_out_of_memory_with_gathered_weights_restarts_without_them(submit, reference):
    options = "--min-replicas=2", "--max-skipped-steps=1"
    result = submit(*TWO_GROUPS, *options, BAD_DATA="3", FULL_GPU="2", TFT_RESTARTS="0")

    failed, finished = result.events(1, "exit")
    assert (failed.get("cause"), failed.get("next"), finished.get("code")) == ("OUT_OF_MEMORY", "restarted in place", 0)
    gathering = [result.run.log(group, "out").read_text().count("3 of the model's 3 parts keep") for group in (0, 1)]
    assert gathering == [1, 1], "only the second attempt of group 1 does not gather"
    assert "speedup_off: replica 1 trains without keeping weights gathered" in result.output
    assert result.fingerprint == reference.fingerprint


def test_group_that_cannot_compile_trains_uncompiled_with_a_compiled_group(submit):
    flags = "--compile.enable", "--compile.backend=broken_in_group_1"
    options = "configs/debug-cpu.toml", "--replicas=2", "--ranks-per-node=1", "--min-replicas=2"
    result = submit(*options, flags=flags, BROKEN_COMPILER="1")

    assert "a replica group trains uncompiled" in result.output
    assert "speedup_off: replica 1 trains without compilation" in result.output
    assert [len(result.events(group, "exit")) for group in (0, 1)] == [1, 2]
    first, second = ([event.get("hash") for event in result.events(group, "weights")] for group in (0, 1))
    assert first == second
    assert len(set(first)) > 5


def test_deterministic_run_requeues_only_the_group_whose_gpu_silently_computes_wrong_gradients(submit: Submit) -> None:
    options = "configs/debug-cpu.toml", "--replicas=3", "--ranks-per-node=1", "--compare-every=2"
    result = submit(*options, flags=("--debug.deterministic",), WRONG_GPU="2")

    assert "is bit-reproducible, and the check for silent data corruption runs every 2 steps" in result.output
    assert_only_group_1_moved(result, "computed different gradients than most groups (step 3)")
