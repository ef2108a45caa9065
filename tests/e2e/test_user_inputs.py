"""Local runs of sharded replica groups with a user's model code, and with a token file that changes."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events.event_types import WeightsEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.replica_group.attempt_progress import highest_trained_step
from launcher.run.directory import RunDir
from tests.support.advice import commands_in, wait_for_line
from tests.support.data_files import write_tokens
from tests.support.processes import rank_of
from tests.support.waiting import eventually
from tests.support.wandb_server import WandbServer
from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
Start = Callable[..., Terminal]


@pytest.fixture
def start(workspace: Workspace, tmp_path: Path) -> Iterator[Start]:
    """Provide a function that starts a run with two ranks per group, which imports a module with the given text."""
    terminals: list[Terminal] = []

    def start(module: str, *arguments: str, **env: str) -> Terminal:
        (tmp_path / "mine.py").write_text(f"import tiny_llama\n{module}")
        shell = workspace.with_env({"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "2", "PYTHONPATH": str(tmp_path), **env})
        log = tmp_path / f"terminal-{len(terminals)}"
        terminals.append(
            Terminal(shell, log, "configs/debug-cpu.toml", *arguments, "--experimental.custom_import=mine")
        )
        return terminals[-1]

    yield start
    for terminal in terminals:
        terminal.process.kill()
        terminal.process.wait()


def trained_steps(run: RunDir, replica: int) -> int:
    return highest_trained_step(read_recent_events(run.events(replica)))


def weight_hashes(run: RunDir, replica: int, attempt: int) -> set[tuple[int, int | None, str]]:
    events = (event for event in read_recent_events(run.events(replica)) if event.attempt == attempt)
    return {(event.step, event.rank, event.hash) for event in events if isinstance(event, WeightsEvent)}


def test_example_with_killed_group_has_weights_of_undisturbed_run_and_logs_its_metric(start: Start) -> None:
    module = "import examples.my_training"
    flags = (
        "--",
        "--model.name=capped_llama",
        "--training.steps=40",
        "--checkpoint.enable",
        "--checkpoint.interval=2",
        "--checkpoint.keep_latest_k=0",
    )
    disturbed = start(module, "--replicas=2", *flags, TFT_MIN_STEP_SECONDS="0.5")
    run = disturbed.run()
    eventually(lambda: trained_steps(run, 1) > 3, 120, "both groups train")
    rank_of(run, 1).kill()
    assert disturbed.wait_while_training() == 0, disturbed.text

    with WandbServer() as server:  # This run resumes from before the kill.
        resume = f"--resume={run.checkpoints}/step-2"
        undisturbed = start(module, "--replicas=1", resume, "--", **server.environment, WANDB_MODE="online")
        assert undisturbed.wait_while_training() == 0, undisturbed.text
    healed = weight_hashes(run, 1, attempt=2)
    assert len(healed) > 2, "the killed group must rejoin"
    assert healed <= weight_hashes(undisturbed.run(), 0, attempt=1)
    assert len({norm for each in server.runs.values() for norm in each.values("weight_norm")}) == 38


def test_groups_save_last_step_and_stop_when_one_of_many_token_files_changes(start: Start, tmp_path: Path) -> None:
    for number in range(20):  # Each file holds one sample, so not all ranks fail in the same step.
        write_tokens(tmp_path / "data" / str(number), range(number, number + 32))
    module = "from launcher.train.step import token_reader\ntoken_reader.READ_TIMEOUT_SECONDS = 1"
    flags = ("--training.steps=9000", f"--training.dataset_path={tmp_path}/data", "--checkpoint.enable")
    terminal = start(module, "--replicas=2", "--", *flags, TFT_MIN_STEP_SECONDS="0.3")
    run = terminal.run()
    eventually(lambda: trained_steps(run, 1) > 3, 120, "both groups train")
    write_tokens(tmp_path / "data" / "0", range(500, 532))

    assert terminal.wait_for_exit(120) != 0
    assert f"{tmp_path}/data/0.bin has changed" in terminal.text
    assert [*dict(list_checkpoints(run.checkpoints))] == [max(trained_steps(run, 0), trained_steps(run, 1))]

    write_tokens(tmp_path / "data" / "0", range(32))
    (advice,) = commands_in(wait_for_line("Restore it, then", run.path, "*.err"))
    step, _ = list_checkpoints(run.checkpoints)[-1]
    resumed = start(module, *shlex.split(advice.removeprefix("launcher submit")), "--").run()
    eventually(lambda: trained_steps(resumed, 0) > step, 120, "the resumed run trains")
    assert resumed.manifest().initial_step == step


#: Only the second rank of group 1 cannot read while the file ``OUTAGE`` exists.
FAIL_READS = """
import os
from launcher.data.identity import VerifiedFile

original = VerifiedFile.read

def read(file, offset, size):
    if (os.environ["REPLICA_GROUP_ID"], os.environ["RANK"]) == ("1", "1") and os.path.exists(os.environ["OUTAGE"]):
        raise FileNotFoundError(file.path)
    return original(file, offset, size)

VerifiedFile.read = read
"""


def test_group_whose_second_rank_waits_for_a_token_file_is_not_restarted(start: Start, tmp_path: Path) -> None:
    outage = tmp_path / "outage"
    flags = ("--training.steps=9000", "--fault_tolerance.process_group_timeout_ms=10000")
    terminal = start(FAIL_READS, "--replicas=2", "--", *flags, TFT_MIN_STEP_SECONDS="0.3", OUTAGE=str(outage))
    run = terminal.run()
    eventually(lambda: trained_steps(run, 1) > 5, 120, "both groups train")
    outage.touch()
    step_at_outage = trained_steps(run, 0)
    time.sleep(35)  # This outlasts the all-reduce timeout and the guardian's wait after it.
    step = trained_steps(run, 0)
    outage.unlink()

    eventually(lambda: trained_steps(run, 1) > step + 2, 120, "both groups train again")
    events = read_recent_events(run.events(1))
    assert {event.rank for event in events if event.get("what") == "data"} == {1}
    assert step > step_at_outage + 5, "the other group must train during the outage"
    assert [event.kind for event in events if event.kind in ("exit", "dropped_out")] == ["dropped_out"]
    first_log, second_log = ((run.rank_log_dir(1, 1) / f"{rank}.log").read_text() for rank in (0, 1))
    assert first_log.count("should_commit=True") >= step_at_outage
    assert "should_commit=True" not in second_log
    assert "should_commit=False" in second_log
