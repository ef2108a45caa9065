"""`launcher gpu-check` without Slurm, on CPUs and on the simulated GPU."""

from __future__ import annotations

import math
import os
import re
import resource
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from multiprocessing import Pipe
from pathlib import Path

import pynvml
import pytest
from pydantic import TypeAdapter

from launcher.common.errors import UsageError
from launcher.common.protocol.transport import Transport
from launcher.common.system import process_identity
from launcher.config.setting_layers import resolve_settings
from launcher.node import transport_choice
from launcher.run.directory import Outputs
from launcher.tools.gpu_check import check_context, exchange_checks, model_checks, script_checks, speed_check
from launcher.tools.gpu_check.catalog import ALL_CHECKS, DEFAULT_CHECKS, Check, select_checks, total_seconds
from launcher.tools.gpu_check.check_context import CheckContext, CheckRequest
from launcher.tools.gpu_check.check_job import JobOutput, build_request, job_flags
from launcher.tools.gpu_check.check_process import print_logs_on_error
from launcher.tools.gpu_check.machine import Machine, detect_machine, host_memory_bytes, query_gpus
from launcher.tools.gpu_check.observed_run import start_run
from launcher.tools.gpu_check.rank_pool import RankError, collect_results
from launcher.tools.gpu_check.suite import EXIT_CODE_PREFIX, check_environment, run_checks
from launcher.tools.gpu_check.workloads.workload_types import GradientSample, LossAndNorm, SpeedResult, StressResult
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

EIGHT_GPUS = Machine(tuple("01234567"), 80 << 30)
FOUR_VISIBLE = {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}


def make_context(outputs: Path, *checks: Check, machine: Machine | None = None) -> CheckContext:
    """Return the context of a full check on ``machine``, or else of a small check on CPUs."""
    request = CheckRequest(checks, "cuda" if machine else "cpu", outputs, is_small=not machine)
    context = CheckContext(request, machine or Machine())
    context.folder.mkdir(exist_ok=True)
    return context


def run_command(outputs: Path, *options: str, env: Mapping[str, str] | None = None) -> str:
    """Run the check on this machine, require that it passes, and return the report."""
    command = [sys.executable, "-m", "launcher", "gpu-check", "--cluster=local"]
    argv = [*command, f"--outputs={outputs}", "--patience=5", *options]
    result = subprocess.run(argv, cwd=REPOSITORY, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    report = Outputs(outputs).gpu_check_report.read_text()
    assert report in result.stdout
    return report


# -- Real checks -------------------------------------------------------------------------


@pytest.mark.gpu
@pytest.mark.timeout(1060)  # The command itself stops after 16 minutes.
def test_default_gpu_checks_pass_on_simulated_gpus_and_small_check_does_not_affect_later_runs(
    gpus: dict[str, str], tmp_path: Path
) -> None:
    report = run_command(tmp_path, "--small", env=gpus | FOUR_VISIBLE)

    assert report.count("None hung; all sums were correct. After 3 aborts, the groups reconnected") == 2
    assert "both replica groups have the same weights after the heal" in report
    assert "a resume from step 3 has IDENTICAL weights after step 6" in report
    assert len(re.findall(r"\| [\d,]+ \| \d+\.\d\d \| \d+% \| \d+ of \d+ GiB", report)) == 3
    assert report.count("match the eager model's in all") == 2
    assert "**None of 5 checks failed**" in report
    assert not Outputs(tmp_path).gpu_check_result.exists(), "a small check must not affect later runs"
    assert not Outputs(tmp_path).runs(), "the check's runs must not become the user's latest run"


@pytest.mark.gpu
@pytest.mark.release
@pytest.mark.timeout(600)
def test_gpu_check_exchange_sends_64_mib_messages_and_records_overlap_transport_as_verified(
    gpus: dict[str, str], tmp_path: Path
) -> None:
    report = run_command(tmp_path, "--only=exchange", env=gpus | {"CUDA_VISIBLE_DEVICES": "0,1"})

    assert report.count("messages of up to 64 MiB") == 2
    assert '"transport": "OVERLAP"' in Outputs(tmp_path).gpu_check_result.read_text()


@pytest.mark.gpu
@pytest.mark.release
@pytest.mark.timeout(900)
def test_gpu_check_reaches_same_loss_with_and_without_overlap(gpus: dict[str, str], tmp_path: Path) -> None:
    report = run_command(tmp_path, "--small", "--only=training,trainers", env=gpus | FOUR_VISIBLE)

    losses = re.findall(r"a loss of (\S+) after", report)
    assert len(losses) == 2
    assert len(set(losses)) == 1


@pytest.mark.gpu
@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("averages", "the kit's process group: 200 exchanges"),
        ("overhead", "the setting `overlap` makes a step"),
        ("losses", "the other replica group is still running"),
        ("gradients", "does not change the result of a run"),
        ("hang", "identified it"),
    ],
)
def test_optional_gpu_check_passes_on_simulated_gpus(
    gpus: dict[str, str], tmp_path: Path, name: str, expected: str
) -> None:
    assert expected in run_command(tmp_path, "--small", f"--only={name}", env=gpus | FOUR_VISIBLE)


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "patterns"),
    [
        (
            "torchrun",
            ["warnings: none", "reports the line: plain_train.py:", "frees its memory", r"(?s)resumed.*resumed"],
        ),
        ("hooks", [r"a step takes [\d.]+ ms; with hooks: [-+][\d.]+%"]),
        ("weights", ["IDENTICAL weights after 30 steps"]),
        ("parallel", ["context parallelism: skipped", "tensor parallelism MATCHES", "expert parallelism MATCHES"]),
    ],
)
def test_optional_gpu_check_passes_on_cpus(tmp_path: Path, name: str, patterns: list[str]) -> None:
    report = run_command(tmp_path, "--device=cpu", f"--only={name}")
    assert [pattern for pattern in patterns if not re.search(pattern, report)] == [], report


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore:subprocess:ResourceWarning")  # The lighthouse is started detached.
def test_gpu_check_gives_each_group_its_own_nccl_host_id(tmp_path: Path) -> None:
    context = make_context(tmp_path)
    with start_run(context, context.trainer_flags(check_context.TINY)) as run:
        run.wait_for_steps(1)
        parents = [run.rank_process(group).parent() for group in (0, 1)]
        hosts = [parent.environ()["NCCL_HOSTID"] for parent in parents]
    assert hosts == ["group-0", "group-1"]


# -- The result for later runs -----------------------------------------------------------


@pytest.mark.parametrize(
    ("failing_method", "error", "expected"),
    [
        ("", RankError, Transport.OVERLAP),
        ("after_backward", RankError, Transport.NCCL),
        ("during_backward", RankError, Transport.NCCL),
        ("after_backward", KeyboardInterrupt, Transport.NCCL),
    ],
)
def test_gpu_check_records_overlap_transport_if_exchange_passes_and_plain_nccl_otherwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_method: str, error: type[Exception], expected: Transport
) -> None:
    def stress(context: CheckContext, method: str, env: object) -> StressResult:
        if method == failing_method:
            raise error("a rank hangs")
        return StressResult(20_000, 9.0, 64 << 20, 50, 0.5)

    monkeypatch.setattr(exchange_checks, "stress", stress)
    lines = exchange_checks.check_exchange(make_context(tmp_path, machine=EIGHT_GPUS))
    if failing_method:
        with pytest.raises(error):
            list(lines)
    else:
        list(lines)

    outputs = Outputs(tmp_path)
    assert f'"transport": "{expected.name}"' in outputs.gpu_check_result.read_text()
    assert transport_choice.allowed_transport(transport_choice.node_fingerprint(), outputs) is expected


# -- Running the checks ------------------------------------------------------------------


def scripted(name: str, seconds: float = 100) -> Check:
    return Check(name, name, f"tests.support.scripted_checks:{name}", seconds)


@pytest.mark.timeout(300)
def test_gpu_check_continues_after_one_check_fails_or_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hangs = scripted("hangs", seconds=99)
    context = make_context(tmp_path, scripted("crashes"), hangs, scripted("reports_problem"), scripted("passes"))
    child = context.folder / "child"

    class ExpiresAtHang(subprocess.Popen[bytes]):
        def wait(self, timeout: float | None = None) -> int:
            if timeout != hangs.seconds:
                return super().wait(timeout)
            eventually(lambda: child.exists() and child.read_text().endswith("\n"), 100, "the hang")
            raise subprocess.TimeoutExpired(self.args, timeout)

    monkeypatch.setattr(subprocess, "Popen", ExpiresAtHang)
    lines: list[str] = []
    assert run_checks(context, math.inf, lines.append) == 1

    report = "\n".join(lines)
    assert "reported before the crash\n- **FAILED**: the check exited with code 1" in report
    assert "RuntimeError: no such device" in report
    assert re.search("reported before the hang\n.*timed out after 99 s.*--patience 2", report)
    assert "the weights differ\n- continues after the problem" in report
    assert "passes on cpu" in report
    assert "**3 of 4 checks failed**: crashes, hangs, reports_problem" in report
    eventually(lambda: not process_identity(int(child.read_text())), 30, "the exit of the hung check's child")


@pytest.mark.torch
@pytest.mark.release
@pytest.mark.timeout(300)
def test_ranks_of_killed_check_exit(tmp_path: Path) -> None:
    context = make_context(tmp_path)
    arguments = scripted("hangs_in_ranks").function, os.devnull, TypeAdapter(CheckContext).dump_json(context)
    argv = [sys.executable, "-m", "launcher.tools.gpu_check.check_process", *arguments]
    with subprocess.Popen(argv, cwd=REPOSITORY) as check:
        try:
            eventually(lambda: len(list(context.folder.glob("*.rank"))) == 2, 200, "the start of both ranks")
        finally:
            check.kill()
    ranks = [int(path.stem) for path in context.folder.glob("*.rank")]
    eventually(lambda: not any(map(process_identity, ranks)), 30, "the exit of both ranks")


def test_gpu_check_skips_check_that_could_exceed_deadline(tmp_path: Path) -> None:
    lines: list[str] = []
    context = make_context(tmp_path, scripted("crashes", seconds=1000), scripted("passes"))
    assert run_checks(context, time.monotonic() + 500, lines.append) == 4
    assert "**None of 1 checks failed**" in "\n".join(lines)
    assert lines[-1].endswith("gpu-check --only crashes`")


EAGER = SpeedResult(6000, 0.35, 55 << 30, {"a": GradientSample(0, [0, 0]), "b": GradientSample(5, [3, -4])})


def compiled_result(speed=7600, norm=5.02, values=(3.1, -3.9)):
    return SpeedResult(speed, 0.44, 64 << 30, EAGER.gradients | {"b": GradientSample(norm, list(values))})


def report_speed(tmp_path, monkeypatch, *results, missing=""):
    pending = iter(results)
    monkeypatch.setattr(speed_check, "call_in_process", lambda *_: next(pending))
    monkeypatch.setattr(speed_check, "missing_compile_dependencies", lambda: missing)
    context = make_context(tmp_path)
    context = replace(context, request=replace(context.request, is_small=False, device="cuda"))
    return list(speed_check.check_speed(context))


@pytest.mark.parametrize(
    ("eager", "compiled", "expected"),
    [
        (EAGER, compiled_result(norm=5.5), "1 of 2 weights, such as b"),
        (EAGER, compiled_result(norm=math.nan), "DIFFER"),
        (EAGER, compiled_result(values=(-3, 4)), "DIFFER"),
        (EAGER, compiled_result(values=(-4, 3)), "DIFFER"),
        (None, compiled_result(), "**NOT** checked"),
    ],
)
def test_speed_check_fails_with_wrong_or_unchecked_gradients(tmp_path, monkeypatch, eager, compiled, expected):
    lines = report_speed(tmp_path, monkeypatch, eager, compiled, None)
    (problem,) = (line for line in lines if isinstance(line, check_context.Problem))
    assert expected in problem


def test_speed_check_prints_the_ratios_to_the_reference_recipe(tmp_path, monkeypatch):
    lines = report_speed(tmp_path, monkeypatch, EAGER, compiled_result(7200), compiled_result(5700))
    assert "| torchtitan's reference recipe | 6,000 | 1.00 | 35% | 55 of 0 GiB |" in lines
    assert "| `llama3.1-8b.toml` | 7,200 | 1.20 | 44% | 64 of 0 GiB |" in lines
    assert "| `llama3.1-8b.toml --debug.deterministic` | 5,700 | 0.95 | 44% | 64 of 0 GiB |" in lines
    assert not any(isinstance(line, check_context.Problem) for line in lines)


def test_speed_check_times_only_the_reference_on_a_node_without_a_compiler(tmp_path, monkeypatch):
    report = "\n".join(report_speed(tmp_path, monkeypatch, EAGER, missing="gcc"))
    assert "| 6,000 | 1.00 |" in report
    assert report.count("skipped: this node lacks gcc") == 2


def test_gpu_check_time_limits_match_help_and_manual() -> None:
    assert total_seconds(DEFAULT_CHECKS) == 16 * 60
    full = f"{math.ceil(total_seconds(ALL_CHECKS) / 60)} minutes"
    manual = (REPOSITORY / "docs/reference/compatibility.md").read_text()
    for text in (manual, (REPOSITORY / "launcher/cli/trial_commands.py").read_text()):
        assert "at most 16 minutes" in text
        assert full in text
    rows = re.findall(r"(?m)^\| `(\w+)` \| (Yes )?\|", manual)
    assert rows == [(check.name, "Yes " * (check in DEFAULT_CHECKS)) for check in ALL_CHECKS]


def test_gpu_check_names_stay_backward_compatible_and_full_selects_all_checks() -> None:
    released = "trainers,exchange,averages,memory,torchrun,hooks,overhead,losses,gradients,weights,hang,parallel,health"
    assert [check.name for check in select_checks(released)] == released.split(",")
    assert select_checks("", full=True) == ALL_CHECKS


@pytest.mark.parametrize(
    ("only", "full", "patience", "message"),
    [
        ("loses", False, 1.0, "unknown check 'loses'; choose from health"),
        ("health", True, 1.0, "remove one of these options"),
        ("", False, 0.0, "--patience must be"),
        ("", False, math.nan, "--patience must be"),
    ],
)
def test_gpu_check_rejects_invalid_options(only: str, full: bool, patience: float, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        build_request(resolve_settings({}, {}), only=only, full=full, patience=patience, is_small=False)


def test_gpu_check_job_requests_one_node_with_profile_flags_and_short_time_limit() -> None:
    options = {"nodes_per_replica": 2, "replicas": 4, "sbatch_flags": "--constraint=ib --signal=TERM@900"}
    settings = resolve_settings(options, {}, "h100")
    flags = job_flags(build_request(settings, only="", full=False, patience=1.0, is_small=False), settings)
    expected = "--export=ALL --gpus-per-node=8 --partition=h100 --constraint=ib --nodes=1 --no-requeue --time=18"
    assert flags == expected.split()


def test_gpu_check_suggests_cluster_local_if_slurm_is_unreachable(tmp_path: Path) -> None:
    for name in ("sbatch", "sinfo", "scontrol", "squeue"):
        (tmp_path / name).write_text("#!/bin/sh\necho 'Unable to contact slurm controller' >&2; exit 1\n")
        (tmp_path / name).chmod(0o755)
    argv = [sys.executable, "-m", "launcher", "gpu-check"]
    result = subprocess.run(
        argv, cwd=tmp_path, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert result.returncode == 4
    assert result.stderr.endswith("add --cluster local\n")


def test_gpu_check_prints_each_complete_line_of_job_output_once_and_parses_exit_code(tmp_path: Path) -> None:
    lines: list[str] = []
    output = JobOutput(tmp_path / "job.out", lines.append)
    assert not output.poll()
    output.path.write_text("first\nsec")
    assert not output.poll()
    output.path.write_text(f"first\nsecond\n{EXIT_CODE_PREFIX}4\n")
    assert output.poll()
    assert (lines, output.exit_code) == (["first", "second"], 4)


def test_gpu_check_environment_keeps_nccl_variables_and_drops_run_settings() -> None:
    env = {"NCCL_IB_HCA": "mlx5", "TFT_STORAGE": "s3://bucket", "TORCHFT_LIGHTHOUSE": "url", "WANDB_API_KEY": "key"}
    assert check_environment(env) == {"NCCL_IB_HCA": "mlx5", "NCCL_DEBUG": "WARN"}


def test_gpu_check_reports_rank_error_without_waiting_for_other_ranks() -> None:
    (waiting, waiting_rank), (failed, failed_rank) = Pipe(duplex=False), Pipe(duplex=False)
    failed_rank.send((None, "ValueError: no such layer"))
    with pytest.raises(RankError, match="no such layer"):
        collect_results([waiting, failed], 100)
    with pytest.raises(RankError, match="1 of 1 ranks did not finish"):
        collect_results([waiting], 0)

    failed_rank.send((1, ""))
    waiting_rank.send((0, ""))
    assert collect_results([waiting, failed], 100) == [0, 1]


def test_interrupted_gpu_check_prints_logs_of_its_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = tmp_path / "run.err"
    log.write_text("replica 0 failed: no route to host\n")
    with pytest.raises(KeyboardInterrupt), print_logs_on_error(log, tmp_path / "missing"):
        raise KeyboardInterrupt
    assert "The end of run.err:\nreplica 0 failed: no route to host\n" in capsys.readouterr().out


# -- Judging results ---------------------------------------------------------------------


def test_gpu_check_advises_summing_in_rank_order_only_if_that_makes_results_independent_of_gpu_order() -> None:
    assert "not tested" in model_checks.ordered_sums_advice(None, None)
    assert model_checks.ordered_sums_advice(True, True) == "not needed"
    assert "NEEDED" in model_checks.ordered_sums_advice(False, True)
    assert "does not help" in model_checks.ordered_sums_advice(False, False)


def test_gpu_check_treats_loss_and_gradient_norm_within_one_percent_as_matching() -> None:
    assert model_checks.steps_match([LossAndNorm(8.0, 1.0)], [LossAndNorm(8.05, 0.995)])
    assert not model_checks.steps_match([LossAndNorm(8.0, 1.0)], [LossAndNorm(8.0, 1.1)])


def test_gpu_check_counts_processes_per_gpu_and_zero_if_nvml_cannot_list_them(monkeypatch: pytest.MonkeyPatch) -> None:
    def list_processes(gpu: str) -> list[str]:
        if gpu == "MIG-1":
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return ["a rank", "a spare torchrun"]

    monkeypatch.setattr(script_checks, "nvml_handle", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetComputeRunningProcesses", list_processes)
    assert script_checks.count_processes(["0", "MIG-1"]) == [2, 0]


@pytest.mark.parametrize(("added", "passes"), [([1, 1], True), ([-1], False), ([1, 0], False), ([1, 2], False)])
def test_hooks_check_requires_exactly_one_new_process_per_gpu(added, passes):
    assert isinstance(script_checks.judge_added_processes(added), check_context.Problem) is not passes


# -- The machine -------------------------------------------------------------------------


def test_gpu_check_reports_missing_nvidia_driver_as_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    monkeypatch.setattr(pynvml, "nvmlInit", fail)
    with pytest.raises(UsageError, match=r"cannot query the NVIDIA driver \(.*--device cpu"):
        query_gpus()


def test_gpu_check_fails_if_cuda_visible_devices_hides_all_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetCount", lambda: 8)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(UsageError, match="CUDA_VISIBLE_DEVICES hides it"):
        query_gpus()


@pytest.mark.release
def test_detect_machine_suggests_other_cuda_build_if_torch_cannot_use_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys, tests.gpu.nvml as nvml; sys.modules['pynvml'] = nvml")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "99")
    with pytest.raises(UsageError, match=r"^torch cannot use the GPU \(.+TORCH_CUDA=cu126"):
        detect_machine("cuda", 100)


def test_gpu_check_picks_largest_model_that_fits_gpu_and_host_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = make_context(tmp_path, machine=EIGHT_GPUS)
    monkeypatch.setattr(check_context, "host_memory_bytes", lambda: 1e12)
    assert context.largest_model().name == "8B"
    assert context.largest_model(check_context.LLAMA_1B).name == "1B"
    assert replace(context, machine=Machine(("0", "1"), 24 << 30)).largest_model().name == "500M"
    assert replace(context, machine=Machine(("0",), 80 << 30)).largest_model().name == "94M"
    monkeypatch.setattr(check_context, "host_memory_bytes", lambda: 100e9)
    assert context.largest_model().name == "1B"


def test_gpu_check_caps_host_memory_at_rlimit_and_slurm_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64 << 20, 64 << 20))
    assert host_memory_bytes() == 64 << 20
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "32")
    assert host_memory_bytes() == 32 << 20


def test_gpu_check_splits_gpus_between_two_groups_or_shares_a_single_gpu(tmp_path: Path) -> None:
    assert [EIGHT_GPUS.group_gpus(0), EIGHT_GPUS.group_gpus(1)] == ["0,1,2,3", "4,5,6,7"]
    assert EIGHT_GPUS.group_gpus(1, is_shuffled=True) == "4,6,5,7"
    assert [Machine(("3",)).group_gpus(group) for group in (0, 1)] == ["3", "3"]
    flags = make_context(tmp_path, machine=EIGHT_GPUS).trainer_flags(check_context.LLAMA_94M)
    assert "--training.global_batch_size=32" in flags, "each of 4 ranks has one sample of each micro-batch"
    assert "--fault_tolerance.process_group_timeout_ms=30000" in flags, "as in the configs for GPUs"
