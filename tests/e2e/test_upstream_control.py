"""Torchtitan's own program on Slurm: both job scripts with TFT_TRAINER=upstream, and `launcher compare`."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from launcher.common.network import free_ports
from launcher.tools.sandbox import Sandbox
from tests.support.live_monitor import live_monitor
from tests.support.paths import REPOSITORY
from tests.support.quorum import lighthouse
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.release, pytest.mark.timeout(600)]

GUIDE = REPOSITORY / "docs" / "guides" / "nebius-recipe.md"
GUIDE_FLAGS = ("--experimental.custom_import", "examples.control_model", "--model.flavor", "control")
#: torchtitan requires a GPU, so each rank adapts it to CPUs when Python starts.
SITE = """
import os

if "LOCAL_RANK" in os.environ:
    from benchmarks import titan_on_cpu

    titan_on_cpu.hide_gpus()
    titan_on_cpu.stub_memory_monitor()
    titan_on_cpu.force_sum_reduction()
    titan_on_cpu.register_debug_dataset()
"""


@pytest.fixture
def shell(cluster: Workspace, tmp_path: Path) -> Workspace:
    (tmp_path / "sitecustomize.py").write_text(SITE)
    flags = "--training.steps=3 --job.description='my control'"
    variables = {"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    return cluster.with_env(variables | {"TFT_TRAINER": "upstream", "TFT_EXTRA_ARGS": flags})


def train(shell: Workspace, sandbox: Sandbox, *arguments: str) -> list[str]:
    """Run a job to its end, and return each task's output."""
    slurm = sandbox.slurm()
    job = int(shell.sh("sbatch", "--parsable", *arguments))
    try:
        eventually(lambda: not any(task.is_active for task in slurm.jobs(job)), 240, "the job ends", interval=2)
    finally:
        slurm.cancel(job)

    logs = (shell.root / "outputs" / "upstream" / str(job)).glob("*.out")
    outputs = [log.read_text() + log.with_suffix(".err").read_text() for log in logs]
    print(*outputs)
    assert {task.state for task in slurm.jobs(job)} == {"COMPLETED"}
    assert all("Starting job: my control" in output for output in outputs)
    assert not shell.outputs.run_for_array(job).path.exists(), "the launcher must not run"
    return outputs


def final_gradient_norms(output: str) -> list[str]:
    return re.findall(r"step: +3 .*?grad_norm: +([\d.]+)", output)


def test_classic_script_trains_one_model_on_two_nodes(shell: Workspace, sandbox: Sandbox) -> None:
    (output,) = train(shell, sandbox, "--nodes=2", "llama3.1-8b-pretraining.sh")
    assert "dp_shard=2" in output
    assert len(final_gradient_norms(output)) == 2


def test_array_script_trains_two_groups_that_share_their_gradients(shell: Workspace, sandbox: Sandbox) -> None:
    with lighthouse(min_replicas=2) as address:
        shell = shell.with_env({"TORCHFT_LIGHTHOUSE": address, "TFT_RANKS_PER_NODE": "2"})
        # With this time limit, Slurm sends the warning signal while the tasks run.
        outputs = train(shell, sandbox, "--array=0-1", "--time=10", "llama3.1-8b-pretraining-torchft.sh", *GUIDE_FLAGS)
    assert all("Building llama3 control" in output for output in outputs)
    first, second = map(final_gradient_norms, outputs)
    assert first == second != []


@pytest.fixture
def stock_lighthouse(shell: Workspace, tmp_path: Path) -> Iterator[tuple[str, Path]]:
    """The URL and the log of torchft's own lighthouse command."""
    (port,) = free_ports(1)
    log = tmp_path / "lighthouse.log"
    with log.open("w") as output:
        argv = ["torchft_lighthouse", "--bind", f"127.0.0.1:{port}", "--min_replicas", "1"]
        process = subprocess.Popen(argv, env=shell.env, stdout=output, stderr=output)
    try:
        eventually(lambda: "listening on" in log.read_text(), 60, "the lighthouse listens")
        yield f"http://127.0.0.1:{port}", log
    finally:
        process.kill()
        process.wait(10)


def test_monitor_reports_the_loss_and_recovery_of_a_group_whose_node_goes_down(
    shell: Workspace, sandbox: Sandbox, stock_lighthouse: tuple[str, Path]
) -> None:
    address, lighthouse_log = stock_lighthouse
    # The node could otherwise fail while torchtitan writes a data loader directory, which prevents the restart.
    flags = "--training.steps=100000 --checkpoint.no-enable-ft-dataloader-checkpoints"
    shell = shell.with_env({"TORCHFT_LIGHTHOUSE": address, "TFT_RANKS_PER_NODE": "2", "TFT_EXTRA_ARGS": flags})
    slurm = sandbox.slurm()
    job = int(shell.sh("sbatch", "--parsable", "--array=0-1", "llama3.1-8b-pretraining-torchft.sh"))
    logs = [shell.root / "outputs" / "upstream" / str(job) / f"tft-{job}_{group}.out" for group in (0, 1)]
    (guide_command,) = re.findall(r"(?m)^launcher monitor --lighthouse-log .*", GUIDE.read_text())
    command = guide_command.replace("53", str(job)).replace("lighthouse.log", str(lighthouse_log))

    try:
        with live_monitor(command.split(), shell.root, shell.env) as monitor:
            eventually(lambda: all(log.exists() and "loss:" in log.read_text() for log in logs), 180, "both train")
            (node,) = slurm.allocated_nodes(f"{job}_1")
            shell.sh("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=drill")
            monitor.wait_for("1 of 2 replica groups; replica 1 LOST", 120)
            shell.sh("scontrol", "update", f"NodeName={node}", "State=RESUME")
            monitor.wait_for("replica 1 RECOVERED", 120)
            monitor.stop()
        status = json.loads(shell.sh(*command.split(), "--once", "--json"))
    finally:
        slurm.cancel(job)
        eventually(lambda: not any(task.is_active for task in slurm.jobs(job)), 60, "the job ends")

    monitor.assert_one_loss_and_recovery()
    (run,) = monitor.wandb.runs_of_type("controller")
    assert run.values("tft/loss")
    assert len(monitor.wandb.alerts) == 2
    assert "loss_jump" not in [finding["kind"] for finding in status["findings"]]
    (incident,) = status["incidents"]
    assert (incident["replica"], incident["kind"]) == (1, "replica_lost")
    assert incident["recovered_at"] > incident["detected_at"]
    assert [(group["state"], group["attempts"]) for group in status["replicas"]] == [("TRAINING", 1), ("TRAINING", 2)]


COMPARE = "compare", "--ranks-per-node=2", "--steps=6", "--training.seq_len=16"
#: The kit's ranks stay as they are.
COMPARE_SITE = f"""
import os

if os.environ.get("TFT_TRAINER") == "upstream" and "LOCAL_RANK" in os.environ:
    if "HSDP_FAILS" in os.environ and "SLURM_ARRAY_JOB_ID" not in os.environ:
        os._exit(1)
    exec({SITE!r})
"""


@pytest.fixture
def comparing_shell(cluster: Workspace, tmp_path: Path) -> Workspace:
    (tmp_path / "sitecustomize.py").write_text(COMPARE_SITE)
    return cluster.with_env({"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "OMP_NUM_THREADS": "1"})


def compared_speeds(output: str) -> dict[str, str]:
    return dict(re.findall(r"(?m)^\| (The kit|Plain HSDP|Stock torchft) \| (.*?) \|", output))


def assert_nothing_is_left(shell: Workspace, sandbox: Sandbox) -> None:
    def lighthouses() -> list[psutil.Process]:
        processes = psutil.process_iter(["cmdline", "cwd"])
        here = [each for each in processes if each.info["cwd"] == str(shell.root)]
        return [each for each in here if "lighthouse" in " ".join(each.info["cmdline"] or ())]

    eventually(lambda: not sandbox.slurm().queued_arrays(), 90, "all jobs have ended", interval=1)
    eventually(lambda: not lighthouses(), 120, "all lighthouses have stopped", interval=1)


def test_compare_gives_all_systems_the_same_model_and_batch(comparing_shell: Workspace, sandbox: Sandbox) -> None:
    shell = comparing_shell
    output = shell.launcher(*COMPARE, "--micro-batches=2", timeout=500)
    print(output)

    report = (shell.root / "outputs" / "compare.md").read_text()
    assert report in output
    assert [int(speed.replace(",", "")) > 0 for speed in compared_speeds(report).values()] == [True] * 3
    assert report.count("| gloo | ") == 3
    assert re.search(r"- Node: No GPU, .*torch 2.*torchtitan 0.2.2, torchft", report)
    kit, hsdp, torchft = (Path(folder) for folder in re.findall(r"logs to (\S+);", output))
    assert "8 samples of 16 tokens" in report
    assert "global_batch_size=8" in (kit / "settings.json").read_text()
    (parameters,) = re.findall(r"(?m)^model: .* ([\d,]+) parameters", output)
    for log in [*hsdp.glob("*.out"), *torchft.glob("*.out")]:
        assert "global batch size 8, gradient accumulation steps 2, sequence length 16" in log.read_text()
        assert f"size: {parameters} total parameters" in log.read_text()
    assert "dp_replicate=2, dp_shard=2" in next(hsdp.glob("*.out")).read_text()
    assert_nothing_is_left(shell, sandbox)


def interrupt_compare(shell: Workspace, sandbox: Sandbox, system: str) -> str:
    """Press Ctrl-C once a job of ``system`` is running, and return the output."""
    slurm = sandbox.slurm()
    log = shell.root / "terminal"
    with log.open("w") as terminal:
        argv = [sys.executable, "-m", "launcher", *COMPARE]
        process = subprocess.Popen(argv, cwd=shell.root, env=shell.env, stdout=terminal, stderr=terminal)
    try:
        eventually(lambda: f"{system}: job" in log.read_text() or process.poll() is not None, 300, "the submission")
        assert process.poll() is None, log.read_text()
        eventually(lambda: slurm.queued_arrays(["RUNNING"]), 60, "the job runs")
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(120)

    print(log.read_text())
    assert process.returncode
    assert_nothing_is_left(shell, sandbox)
    (job,) = re.findall(rf"{system}: job (\d+)", log.read_text())
    assert "CANCELLED" in {task.state for task in slurm.jobs(int(job))}
    return log.read_text()


def test_compare_cancels_the_kits_run_on_ctrl_c(comparing_shell: Workspace, sandbox: Sandbox) -> None:
    assert "Plain HSDP" not in interrupt_compare(comparing_shell, sandbox, "The kit")


def test_compare_continues_after_a_failed_system_and_reports_the_finished_ones_on_ctrl_c(
    comparing_shell: Workspace, sandbox: Sandbox
) -> None:
    output = interrupt_compare(comparing_shell.with_env({"HSDP_FAILS": "1"}), sandbox, "Stock torchft")
    assert [speed[0].isdigit() for speed in compared_speeds(output).values()] == [True, False, False]
    assert "- Plain HSDP has no result: the job ended in the state FAILED" in output
    assert "- Stock torchft has no result: the comparison was interrupted" in output
