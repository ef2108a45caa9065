"""Local runs, which need neither Slurm nor root."""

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

from launcher.run.directory import RunDir
from launcher.train.export_folder import STAGING_DIR
from tests.support.processes import kill_uploaders, processes_mentioning
from tests.support.s3_server import BUCKET_NAME, Bucket
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace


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
def training_terminal(shell: Workspace, tmp_path: Path) -> Iterator[Terminal]:
    """A local run of two replica groups, which trains until it is stopped."""
    steps = ("--", "--training.steps=100000", "--checkpoint.enable", "--checkpoint.interval=100000")
    terminal = Terminal(
        shell.with_env({"TFT_MIN_STEP_SECONDS": "0.2"}), tmp_path / "terminal",
        "configs/debug-cpu.toml", "--replicas=2", *steps,
    )  # fmt: skip
    yield terminal
    terminal.process.kill()


def last_step(run: RunDir) -> int:
    """Return the step after which the last replica group left the run."""
    lines = [line for replica in (0, 1) for line in run.events(replica).read_text().splitlines()]
    return max(int(json.loads(line)["step"]) for line in lines if '"kind":"leave"' in line)


@pytest.mark.timeout(400)
def test_local_run_recovers_from_drill_and_saves_on_ctrl_c(shell: Workspace, training_terminal: Terminal) -> None:
    run = training_terminal.run()
    assert "is a local run" in shell.launcher("scale", "--replicas=3", run.name, code=2)
    eventually(
        lambda: len(recorded := hashes_and_validation_losses(run)) > 2 and len(recorded[0, 2]) == 1,
        90,
        "both groups train",
    )
    profile = shell.launcher("profile", run.name, "--replica=1", "--seconds=1").removeprefix("done: ").strip()
    assert json.loads(Path(profile).read_text())["traceEvents"]

    output = shell.launcher("drill", "kill-rank", run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in output
    training_terminal.wait_for_output("RECOVERED", 20)
    healed_step = max(step for _, step in hashes_and_validation_losses(run))
    eventually(lambda: (0, healed_step + 5) in hashes_and_validation_losses(run), 60, "both groups keep training")

    os.killpg(training_terminal.process.pid, signal.SIGINT)
    assert training_terminal.wait_for_exit(90) == 130, training_terminal.text
    eventually(lambda: not processes_mentioning(run.name), 20, "no process is left")
    assert "cancelled by" in shell.launcher("monitor", run.name, "--once", code=3)
    assert [path.name for path in run.checkpoints.iterdir()] == [f"step-{last_step(run)}"]

    hashes_by_step = hashes_and_validation_losses(run)
    assert all(len(hashes) == 1 for hashes in hashes_by_step.values()), "the replica groups' weights differ"
    hash_counts = [run.events(replica).read_text().count('"kind":"weights"') for replica in (0, 1)]
    assert sum(hash_counts) > len(hashes_by_step), "no step has hashes from both groups"


#: Rank 1 does not exit on SIGTERM, as inside NCCL's initialization, and rank 0 has not come that far.
STUCK_START = """
import os, pathlib, time
from launcher.train import rank

install_handler = rank.StopRequest.__init__

def block(self):
    if os.environ["RANK"] == "1":
        install_handler(self)
    pathlib.Path({folder!r}, "started." + os.environ["RANK"]).touch()
    time.sleep(300)

rank.StopRequest.__init__ = block
"""


@pytest.mark.release
@pytest.mark.timeout(300)
def test_cancel_during_the_start_does_not_wait_for_a_blocked_rank(shell: Workspace, tmp_path: Path) -> None:
    (tmp_path / "stuck_start.py").write_text(STUCK_START.format(folder=str(tmp_path)))
    shell = shell.with_env({"TFT_RANKS_PER_NODE": "2", "PYTHONPATH": str(tmp_path)})
    flags = ("--", "--experimental.custom_import=stuck_start", "--model.flavor=debugmodel", "--checkpoint.enable")
    terminal = Terminal(shell, tmp_path / "terminal", "configs/debug-cpu.toml", "--replicas=1", *flags)
    try:
        run = terminal.run()
        eventually(lambda: len(list(tmp_path.glob("started.*"))) == 2, 120, "both ranks have started")

        shell.launcher("cancel", run.name, timeout=90)

        terminal.wait_for_exit(60)
        eventually(lambda: not processes_mentioning(run.name), 20, "no process is left")
        assert "cancelled by" in shell.launcher("monitor", run.name, "--once", code=3)
    finally:
        terminal.process.kill()


@pytest.mark.release
@pytest.mark.timeout(400)
def test_run_uploaded_after_storage_outage_resumes_from_bucket_with_same_weights(
    shell: Workspace, tmp_path: Path, bucket: Bucket
) -> None:
    """The first run suffers a storage outage, a killed upload process and the loss of its run directory."""
    shell = shell.with_env({**bucket.environment, "TFT_STORAGE": f"s3://{BUCKET_NAME}/llama"})
    bucket.after_request = lambda method, path: bucket.stop() if method == "DELETE" and path.endswith("trial") else None
    flags = ["--training.steps=6", "--checkpoint.enable", "--checkpoint.interval=3"]
    code = (
        "from launcher import submit\n"
        f"run = submit('configs/debug-cpu.toml', replicas=2, cluster='local', flags={flags})\n"
        "print(run.name, run.wait(100), [job.result() for job in run.jobs])"
    )
    name, *output = shell.sh(sys.executable, "-c", code, timeout=120).split(maxsplit=1)
    assert output == ["True [1, 1]\n"]
    old = shell.outputs.find(name)
    assert kill_uploaders(old)
    bucket.after_request = lambda method, path: None
    bucket.start()
    address = f"s3://{BUCKET_NAME}/llama/{old.name}"
    assert f"done: {address}" in shell.launcher("upload", old.name)
    old.path.rename(old.path.with_name("lost"))
    arguments = ("--resume", f"{address}/checkpoint/step-3", "--replicas=1", "--storage=off")
    terminal = Terminal(shell, tmp_path / "terminal", *arguments)
    assert terminal.wait_for_exit(200) == 0, terminal.text
    new = terminal.run()
    logs = [log.read_text() for log in (old.path.with_name("lost") / f"{old.name}_0.out", new.log(0, "out"))]
    steps, fingerprints = (
        [re.findall(pattern, log) for log in logs]
        for pattern in (r" step: +(\d+) ", r"fingerprint of the weights after step 6: (\w+)")
    )
    assert steps == [list("123456"), list("456")]
    assert fingerprints[0] == fingerprints[1] != []
    eventually(lambda: not processes_mentioning(new.name), 20, "no process is left")
    assert STAGING_DIR not in shell.launcher("export", address, f"--out={tmp_path}/model")
    assert (tmp_path / "model" / "config.json").is_file()


def hashes_and_validation_losses(run: RunDir) -> dict[tuple[int, int], set[object]]:
    """Return all groups' weight hashes by rank and step. Validation losses are stored under rank -1."""
    values = defaultdict[tuple[int, int], set[object]](set)
    for log in run.path.glob("*.events.jsonl"):
        for event in map(json.loads, log.read_text().splitlines()):
            if event["kind"] == "weights":
                values[event["rank"], event["step"]].add(event["hash"])
            if event["kind"] == "validation":
                values[-1, event["step"]].add(event["loss"])
    return values


@pytest.mark.release
@pytest.mark.timeout(400)
def test_pipeline_parallel_weights_are_unaffected_by_killed_rank(shell: Workspace, tmp_path: Path) -> None:
    """Each replica group has two pipeline stages with two ranks each."""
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
    disturbed = Terminal(
        shell.with_env({"TFT_MIN_STEP_SECONDS": "0.5"}), tmp_path / "lost",
        "configs/debug-cpu.toml", "--replicas=2", "--", *flags, "--training.steps=100000",
    )  # fmt: skip
    try:
        logs = [disturbed.run().events(replica) for replica in (0, 1)]
        eventually(
            lambda: all(log.exists() and '"committed":true' in log.read_text() for log in logs), 90, "both groups train"
        )
        assert "verdict: PASSED" in shell.launcher("drill", "kill-rank", disturbed.run().name, "--yes", timeout=150)
    finally:
        os.killpg(disturbed.process.pid, signal.SIGINT)
        disturbed.wait_for_exit(90)
    actual = hashes_and_validation_losses(disturbed.run())
    last = max(step for rank, step in actual if rank >= 0)

    reference = Terminal(
        shell, tmp_path / "alone", "configs/debug-cpu.toml", "--replicas=1", "--", *flags, f"--training.steps={last}"
    )
    assert reference.wait_while_training() == 0, reference.text
    expected = hashes_and_validation_losses(reference.run())
    expected.pop((-1, last), None)  # Only a run that finishes at this step validates after it.
    assert actual == expected
    assert len(actual) == 4 * last + (last - 1) // 4


#: A Llama whose output varies slightly between calls, as with a nondeterministic reduction.
NONDETERMINISTIC_MODEL = """
import random

import tiny_llama
from torchtitan.models.llama3 import Transformer

usual, chance = Transformer.forward, random.SystemRandom()
Transformer.forward = lambda *inputs, **more: usual(*inputs, **more) * (1 + 1e-4 * chance.random())
"""


@pytest.mark.release
@pytest.mark.timeout(400)
def test_nondeterministic_model_disables_silent_data_corruption_check_and_restarts_no_group(
    shell: Workspace, tmp_path: Path
) -> None:
    (shell.root / "noisy_llama.py").write_text(NONDETERMINISTIC_MODEL)
    flags = ("--", "--experimental.custom_import=noisy_llama", "--training.steps=8")
    terminal = Terminal(
        shell, tmp_path / "terminal", "configs/debug-cpu.toml", "--replicas=2", "--compare-every=2", *flags
    )
    assert terminal.wait_for_exit(200) == 0, terminal.text
    run = terminal.run()
    event_logs = [run.events(replica).read_text() for replica in (0, 1)]
    assert all(events.count('"committed":true') == 8 for events in event_logs)
    assert all(events.count('"kind":"launch"') == 1 for events in event_logs), "no group may restart"
    assert "the replica groups no longer check for silent data corruption" in terminal.text


#: Kills group 0 when it starts to write a checkpoint.
DYING_SAVER = """
import os, signal
from launcher.train.checkpoint import AsyncCheckpointer

write = AsyncCheckpointer._try_write
def write_or_die(*arguments):
    if os.environ["REPLICA_GROUP_ID"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    return write(*arguments)
AsyncCheckpointer._try_write = write_or_die
"""


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["last step", "cancel"])
def test_second_group_saves_if_the_first_dies_in_the_final_save(
    shell: Workspace, tmp_path: Path, is_cancelled: bool
) -> None:
    (shell.root / "dying_saver.py").write_text(DYING_SAVER)
    terminal = Terminal(
        shell.with_env({"TFT_MIN_STEP_SECONDS": "0.2"}), tmp_path / "terminal", "configs/debug-cpu.toml",
        "--replicas=2", "--", f"--training.steps={100000 if is_cancelled else 5}", "--checkpoint.enable",
        "--checkpoint.interval=100000", "--experimental.custom_import=dying_saver", "--model.flavor=debugmodel",
        "--model.sizes.dim=32", "--model.sizes.n_layers=1",
    )  # fmt: skip
    try:
        run = terminal.run()
        if is_cancelled:
            eventually(lambda: len(hashes_and_validation_losses(run)) > 2, 120, "the groups train")
            shell.launcher("cancel", run.name, timeout=150)
        eventually(lambda: terminal.process.poll() is not None, 180, "the run ends")
    finally:
        terminal.process.kill()
    assert (run.checkpoints / f"step-{last_step(run) if is_cancelled else 5}").is_dir()
    assert is_cancelled or terminal.process.returncode == 0
    events = [json.loads(line) for line in run.events(0).read_text().splitlines()]
    assert {event["attempt"] for event in events if event.get("committed")} == {1}, "no step is repeated"
