"""``make gpu-check``, as far as a machine without GPUs can run it."""

from __future__ import annotations

import argparse
import contextlib
import math
import re
import resource
import subprocess
import time
from dataclasses import replace
from multiprocessing import Pipe
from pathlib import Path

import pynvml
import pytest

from benchmarks.arena import REPOSITORY
from benchmarks.gpu_check import __main__ as gpu_check
from benchmarks.gpu_check import exchange, hooks, parallel
from benchmarks.gpu_check import machine as machines
from benchmarks.gpu_check.__main__ import Part, check, chosen
from benchmarks.gpu_check.gradients import need_of_order
from benchmarks.gpu_check.machine import Machine, NoGpuError, last_words, memory_of_job, require_torch
from benchmarks.gpu_check.ranks import heard_all
from launcher.common.system import process_identity
from launcher.common.transport import Transport
from launcher.data.assets import debug
from launcher.node import transport_choice
from tests.gpu import nvml

CPU = Machine("cpu", (), "", 0, is_small=True)
#: Times as long, because other tests run beside these.
PATIENCE = 5.0


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_check, "FOLDER", tmp_path)


GPUS = Machine("cuda", ("0", "1", "2", "3"), nvml.MODEL, nvml.MEMORY, is_small=True)


@pytest.fixture
def _simulated(gpus: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The parts have simulated GPUs."""
    for name, value in {**gpus, "CUDA_VISIBLE_DEVICES": ",".join(GPUS.gpus)}.items():
        monkeypatch.setenv(name, value)


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_torchrun_script_comes_back() -> None:
    said: list[str] = []
    assert check(chosen("torchrun"), CPU, PATIENCE, said.append) == [], said
    text = "\n".join(said)
    assert len(re.findall(r"\d+ s later training resumed", text)) == 2
    assert "the run reports the line: plain_train.py:" in text
    assert "monitor warnings: none" in text
    assert "frees its memory" in text


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_step_is_compared_with_one_without_hooks() -> None:
    said: list[str] = []
    assert check(chosen("hooks"), CPU, PATIENCE, said.append) == [], said
    assert re.search(r"a step takes [\d.]+ ms; with hooks: [-+][\d.]+%", "\n".join(said))


@pytest.mark.gpu
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("_simulated")
def test_the_first_parts_answer() -> None:
    said: list[str] = []
    assert check(chosen("exchange,averages,memory"), GPUS, PATIENCE, said.append) == [], said

    text = "\n".join(said)
    assert text.count("None hung; all sums were correct") == 2
    assert text.count("the groups always reconnected") == 2
    assert "this kit's process group: 200 sums" in text
    assert "a micro-batch takes" in text


@pytest.mark.parametrize(
    ("fails", "runs_begin"),
    [((), Transport.OVERLAP), (("during",), Transport.NCCL), (("after", "during"), Transport.TCP)],
)
def test_later_runs_begin_with_the_fastest_transport_that_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: tuple[str, ...], runs_begin: Transport
) -> None:
    def hold(*details: object, **more: object) -> list[list[object]]:
        overlaps = details[5]
        if ("during" if overlaps else "after") in fails:
            raise RuntimeError("a rank hangs")
        return [[(20_000, 9.0, 50, 0.5)]]

    for module in exchange, transport_choice:
        monkeypatch.setattr(module, "GPU_CHECK_REPORT", tmp_path / "gpu-check.json")
    monkeypatch.setattr(exchange, "both_groups", hold)
    said = []
    with pytest.raises(RuntimeError) if fails else contextlib.nullcontext():
        said.extend(exchange.answers(replace(GPUS, is_small=False)))
    assert transport_choice.verified_transport(transport_choice.node_fingerprint()) is runs_begin


def test_the_documents_say_how_long_it_takes() -> None:
    minutes = math.ceil(sum(part.seconds for part in gpu_check.PARTS) / 60)
    for name in ("README.md", "Makefile"):
        assert f"{minutes} minutes" in (REPOSITORY / name).read_text(), name


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("_simulated")
def test_other_parts_answer() -> None:
    debug.build_debug_corpus(REPOSITORY / "outputs")
    said: list[str] = []
    assert check(chosen("trainers,overhead,losses,gradients,hang,health"), GPUS, PATIENCE, said.append) == [], said
    text = "\n".join(said)
    assert "FAILED" not in text
    losses = re.findall(r"a loss of (\S+) after", text)
    assert len(losses) == 3
    assert len(set(losses)) == 1, "both trainers learn the same"
    for answer in (
        "the setting `overlap`",
        "the other replica group is still running",
        "does not change the result of a run",
        "identified it",
    ):
        assert answer in text


class Impatient(subprocess.Popen[bytes]):
    """Takes a part for hung as soon as it hangs."""

    child: Path

    def wait(self, timeout: float | None = None) -> int:
        if "hangs" not in self.args or timeout != HANGS.seconds:  # type: ignore[operator]
            return super().wait(timeout)
        while not (self.child.exists() and self.child.read_text().endswith("\n")):
            assert self.poll() is None
            time.sleep(0.05)
        raise subprocess.TimeoutExpired(self.args, timeout)


FAILS, HANGS, WORKS = (
    Part(does, f"It {does}", "tests.integration.parts_of_check", 100, (does,)) for does in ("fails", "hangs", "works")
)


@pytest.mark.timeout(300)
def test_a_part_that_fails_or_hangs_does_not_cost_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Impatient.child = tmp_path / "child"
    monkeypatch.setenv("CHILD", str(Impatient.child))
    monkeypatch.setattr(subprocess, "Popen", Impatient)

    said: list[str] = []
    assert check([FAILS, HANGS, WORKS], CPU, 1.0, said.append) == ["fails", "hangs"]

    text = "\n".join(said)
    assert [text.count(f"it {does} on a cpu") for does in ("fails", "hangs", "works")] == [1, 1, 1]
    assert "the check exited with code 1" in text
    assert "RuntimeError: no such device" in text
    assert "--patience 2" in text
    assert not process_identity(int(Impatient.child.read_text())), "what it had started lives on"


def test_parts_are_chosen_by_name() -> None:
    assert [part.name for part in chosen("health,losses")] == ["health", "losses"]
    with pytest.raises(argparse.ArgumentTypeError, match="unknown check 'loses'"):
        chosen("loses")


def test_when_gradients_must_be_added_in_order() -> None:
    assert "cannot tell" in need_of_order(None, None)
    assert need_of_order(True, True) == "not needed"
    assert "NEEDED" in need_of_order(False, True)
    assert "does not help" in need_of_order(False, False)


def test_context_parallelism_is_left_to_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "context parallelism"
    monkeypatch.setattr(parallel, "WAYS", {name: parallel.WAYS[name]})
    assert list(parallel.answers(CPU)) == [f"- {name}: skipped: torch has no sharding rule for its attention on CPUs"]
    assert parallel.is_same([(8.0, 1.0)], [(8.05, 0.995)])
    assert not parallel.is_same([(8.0, 1.0)], [(8.0, 1.1)])


def test_without_a_driver_a_person_is_told_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails() -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    monkeypatch.setattr(pynvml, "nvmlInit", fails)
    with pytest.raises(NoGpuError, match=r"driver is not responding \(.*--device cpu"):
        Machine.here("cuda")


def test_torch_is_tried_before_all_parts_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(NoGpuError, match=r"torch cannot use the GPU \(.*Error: .*TORCH_CUDA=cu126"):
        require_torch()


def test_the_first_rank_that_fails_says_why_though_others_wait_for_it() -> None:
    (waits, _other), (fails, says) = Pipe(duplex=False), Pipe(duplex=False)
    says.send((None, "ValueError: no such layer"))
    with pytest.raises(RuntimeError, match="no such layer"):
        heard_all([waits, fails], math.inf)
    with pytest.raises(RuntimeError, match="a rank hangs"):
        heard_all([waits], time.monotonic())

    for number, (answer, rank) in enumerate(both := [Pipe(duplex=False), Pipe(duplex=False)]):
        rank.send((number, ""))
        assert answer.poll(1)
    assert heard_all([answer for answer, _ in both], math.inf) == [0, 1]


def test_a_part_that_fails_shows_the_logs_of_its_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = tmp_path / "run.err"
    log.write_text("replica 0 failed: no route to host\n")
    with pytest.raises(KeyboardInterrupt), last_words(log, tmp_path / "missing"):
        raise KeyboardInterrupt
    assert "The end of run.err:\nreplica 0 failed: no route to host\n" in capsys.readouterr().out


def test_a_model_fits_into_the_memory_that_there_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "HOST_BYTES", 0)
    workstation = Machine("cuda", ("0", "1"), "RTX 4090", 24 << 30)
    assert workstation.largest_model == "500M"

    monkeypatch.delenv("SLURM_MEM_PER_NODE", raising=False)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64 << 30, 64 << 30))
    assert memory_of_job() == 64 << 30


def test_hidden_gpus_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetCount", lambda: 8)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(NoGpuError, match="CUDA_VISIBLE_DEVICES hides it"):
        Machine.here("cuda")


def test_a_gpu_that_does_not_know_its_processes_is_no_obstacle(monkeypatch: pytest.MonkeyPatch) -> None:
    def running(gpu: str) -> list[str]:
        if gpu == "MIG-1":
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return ["a rank", "a spare torchrun"]

    monkeypatch.setattr(hooks, "handle", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetComputeRunningProcesses", running)
    assert hooks.processes(["0", "MIG-1"]) == [2, 0]


def test_gpus_are_shared_out() -> None:
    eight = Machine("cuda", tuple("01234567"), "H100", 80 << 30)
    one = Machine("cuda", ("3",), "H100", 80 << 30)
    assert [eight.visible(0), eight.visible(1), eight.visible(1, is_shuffled=True)] == ["0,1,2,3", "4,5,6,7", "4,6,5,7"]
    assert [one.visible(0), one.visible(1)] == ["3", "3"]
    assert "--training.global_batch_size=32" in eight.flags("94M"), "each of 4 ranks has a sample of each micro-batch"


def test_an_interrupted_exchange_check_vetoes_overlap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*details: object, **more: object) -> None:
        raise KeyboardInterrupt

    for module in exchange, transport_choice:
        monkeypatch.setattr(module, "GPU_CHECK_REPORT", tmp_path / "gpu-check.json")
    monkeypatch.setattr(transport_choice, "library_versions", lambda: {"nvidia-nccl-cu13": "2.29.7"})
    monkeypatch.setattr(exchange, "both_groups", interrupt)
    assert transport_choice.verified_transport(transport_choice.node_fingerprint()) is Transport.OVERLAP
    with pytest.raises(KeyboardInterrupt):
        list(exchange.answers(replace(GPUS, is_small=False)))
    assert transport_choice.verified_transport(transport_choice.node_fingerprint()) is Transport.NCCL
