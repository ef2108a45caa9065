"""Runs without Slurm and without root."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.run import RunDir
from tests.support.processes import processes_mentioning
from tests.support.s3_server import BUCKET_NAME, Bucket, bucket
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

__all__ = ["bucket"]


@pytest.fixture
def shell(workspace: Workspace, tmp_path: Path) -> Workspace:
    kept = {k: v for k, v in workspace.env.items() if k != "PATH"}
    programs = tmp_path / "programs"
    programs.mkdir()
    (programs / "kill").symlink_to("/bin/kill")  # for the drill
    settings = {
        "PATH": str(programs),  # without Slurm's commands
        "TFT_DEVICE": "cpu",
        "TFT_RANKS_PER_NODE": "1",
    }
    return Workspace(workspace.root, kept | settings)


@pytest.fixture
def trains(shell: Workspace, tmp_path: Path) -> Iterator[Terminal]:
    """Two replica groups with torchtitan's own trainer, until they are told to stop."""
    steps = ("--", "--training.steps=100000", "--checkpoint.enable", "--checkpoint.interval=100000")
    terminal = Terminal(
        shell.with_env({"TFT_MIN_STEP_SECONDS": "0.2"}), tmp_path / "terminal",
        "configs/debug-cpu.toml", "--replicas=2", "--trainer=torchtitan", *steps,
    )  # fmt: skip
    yield terminal
    terminal.process.kill()


def last_step(run: RunDir) -> int:
    """After which the last replica group has left a run."""
    lines = [line for replica in (0, 1) for line in run.events(replica).read_text().splitlines()]
    return max(int(json.loads(line)["step"]) for line in lines if '"kind":"leave"' in line)


@pytest.mark.timeout(400)
def test_a_run_recovers_from_a_drill_and_ends_with_ctrl_c(shell: Workspace, trains: Terminal) -> None:
    run = trains.run()
    assert "is a local run" in shell.launcher("scale", "--replicas=3", run.name, code=2)
    eventually(lambda: len(both := learnt(run)) > 2 and len(both[0, 2]) == 1, 90, "both groups train")
    profile = shell.launcher("profile", run.name, "--replica=1", "--seconds=1").removeprefix("done: ").strip()
    assert json.loads(Path(profile).read_text())["traceEvents"]

    told = shell.launcher("drill", "kill-rank", run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in told
    trains.wait_for_output("RECOVERED", 20)
    healed = max(step for _, step in learnt(run))
    eventually(lambda: (0, healed + 5) in learnt(run), 60, "both go on")

    os.killpg(trains.process.pid, signal.SIGINT)
    assert trains.process.wait(90) == 130, trains.text
    eventually(lambda: not processes_mentioning(run.name), 20, "no process is left")
    assert "cancelled by" in shell.launcher("monitor", run.name, "--once", code=3)
    assert [path.name for path in run.checkpoints.iterdir()] == [f"step-{last_step(run)}"]

    found = learnt(run)
    assert all(len(hashes) == 1 for hashes in found.values()), "the replica groups have the same weights"
    told_hashes = [run.events(replica).read_text().count('"kind":"weights"') for replica in (0, 1)]
    assert sum(told_hashes) > len(found), "there were hashes to compare"


@pytest.mark.release
@pytest.mark.timeout(400)
def test_a_new_run_goes_on_from_object_storage_with_the_same_result(
    shell: Workspace, tmp_path: Path, bucket: Bucket
) -> None:
    """Though the bucket was away while the old one trained, who copies to it was lost, and so was its folder."""
    shell = shell.with_env({**bucket.environment, "TFT_STORAGE": f"s3://{BUCKET_NAME}/llama"})
    bucket.after_request = lambda method, path: bucket.stop() if method == "DELETE" and path.endswith("trial") else None
    saves = ["--training.steps=6", "--checkpoint.enable", "--checkpoint.interval=3"]
    code = (
        "from launcher import submit\n"
        f"run = submit('configs/debug-cpu.toml', replicas=2, cluster='local', flags={saves})\n"
        "print(run.name, run.wait(100), [job.result() for job in run.jobs])"
    )
    name, *said = shell.sh(sys.executable, "-c", code, timeout=120).split(maxsplit=1)
    assert said == ["True [1, 1]\n"]
    old = shell.outputs.find(name)
    copiers = [
        int(line.split()[0]) for line in processes_mentioning(old.name) if "launcher.checkpoints.storage.copier" in line
    ]
    for pid in copiers:
        os.kill(pid, signal.SIGKILL)
    assert copiers
    bucket.after_request = lambda method, path: None
    bucket.start()
    address = f"s3://{BUCKET_NAME}/llama/{old.name}"
    assert f"done: {address}" in shell.launcher("upload", old.name)
    old.path.rename(old.path.with_name("lost"))
    words = ("--resume", f"{address}/checkpoint/step-3", "--replicas=1", "--storage=off")
    terminal = Terminal(shell, tmp_path / "terminal", *words)
    assert terminal.process.wait(200) == 0, terminal.text
    new = terminal.run()
    logs = [log.read_text() for log in (old.path.with_name("lost") / f"{old.name}_0.out", new.log(0, "out"))]
    steps, prints = (
        [re.findall(found, log) for log in logs]
        for found in (r" step: +(\d+) ", r"fingerprint of the weights after step 6: (\w+)")
    )
    assert steps == [list("123456"), list("456")]
    assert prints[0] == prints[1] != []
    eventually(lambda: not processes_mentioning(new.name), 20, "no process is left")
    shell.launcher("export", address, f"--out={tmp_path}/model")
    assert (tmp_path / "model" / "config.json").is_file()


def learnt(run: RunDir) -> dict[tuple[int, int], set[object]]:
    """Hashes of the weights of each rank after each step, and validation losses, of all replica groups."""
    found = defaultdict[tuple[int, int], set[object]](set)
    for log in run.path.glob("*.events.jsonl"):
        for event in map(json.loads, log.read_text().splitlines()):
            if event["kind"] == "weights":
                found[event["rank"], event["step"]].add(event["hash"])
            if event["kind"] == "validation":
                found[-1, event["step"]].add(event["loss"])
    return found


@pytest.mark.release
@pytest.mark.timeout(400)
def test_a_lost_rank_leaves_no_trace_in_a_model_that_is_in_a_pipeline(shell: Workspace, tmp_path: Path) -> None:
    """Each replica group has two stages, and two ranks in each of them."""
    flags = (
        "--parallelism.pipeline_parallel_degree=2",
        "--model.sizes.n_layers=2",
        "--training.local_batch_size=2",
        "--training.global_batch_size=8",
        "--lr_scheduler.total_steps=100000",
        "--validation.enable",
        "--validation.dataset=debug",
        "--validation.seq_len=32",
        "--validation.local_batch_size=1",
        "--validation.freq=4",
        "--validation.steps=2",
    )
    shell = shell.with_env({"TFT_RANKS_PER_NODE": "4"})
    lost = Terminal(
        shell.with_env({"TFT_MIN_STEP_SECONDS": "0.5"}), tmp_path / "lost",
        "configs/debug-cpu.toml", "--replicas=2", "--", *flags, "--training.steps=100000",
    )  # fmt: skip
    try:
        logs = [lost.run().events(replica) for replica in (0, 1)]
        eventually(
            lambda: all(log.exists() and '"committed":true' in log.read_text() for log in logs), 90, "both train"
        )
        assert "verdict: PASSED" in shell.launcher("drill", "kill-rank", lost.run().name, "--yes", timeout=150)
    finally:
        os.killpg(lost.process.pid, signal.SIGINT)
        lost.process.wait(90)
    found = learnt(lost.run())
    last = max(step for rank, step in found if rank >= 0)

    alone = Terminal(
        shell, tmp_path / "alone", "configs/debug-cpu.toml", "--replicas=1", "--", *flags, f"--training.steps={last}"
    )
    assert alone.process.wait(200) == 0, alone.text
    expected = learnt(alone.run())
    expected.pop((-1, last), None)  # if it is due, only a run that ends there validates after its last step
    assert found == expected
    assert len(found) == 4 * last + (last - 1) // 4


#: A Llama whose output differs a little each time, as with an operation that adds in any order.
NOISY = """
import random

import tiny_llama
from torchtitan.models.llama3 import Transformer

usual, chance = Transformer.forward, random.SystemRandom()
Transformer.forward = lambda *inputs, **more: usual(*inputs, **more) * (1 + 1e-4 * chance.random())
"""


@pytest.mark.release
@pytest.mark.timeout(400)
def test_no_node_is_to_blame_if_all_groups_compute_other_gradients_each_time(shell: Workspace, tmp_path: Path) -> None:
    (shell.root / "noisy_llama.py").write_text(NOISY)
    flags = ("--", "--experimental.custom_import=noisy_llama", "--training.steps=8")
    terminal = Terminal(
        shell, tmp_path / "terminal", "configs/debug-cpu.toml", "--replicas=2", "--compare-every=2", *flags
    )
    assert terminal.process.wait(200) == 0, terminal.text
    run = terminal.run()
    told = [run.events(replica).read_text() for replica in (0, 1)]
    assert all(events.count('"committed":true') == 8 for events in told)
    assert all(events.count('"kind":"launch"') == 1 for events in told), "no group has started again"
    assert "the replica groups no longer check for silent data corruption" in terminal.text
