"""One run with three replica groups, to which everything happens, one thing after the other.

Nobody has to do anything about it, and the model is the same, bit for bit, as that of a run to which nothing happens.
Every name, path and value is such that whatever forgets to quote it breaks. Each test also works alone.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import read_events
from launcher.common.exit_causes import Cause
from launcher.monitor.state.group_state import GroupState
from launcher.run import Outputs
from launcher.tools.sandbox import Sandbox
from launcher.train.injected_faults import HANG, WRONG_GRADIENTS
from tests.support.paths import HOSTILE_NAME
from tests.support.processes import processes_mentioning, task_processes
from tests.support.slurm_training import LiveRun, assert_same_results
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(300)]
NASTY = "a 'b' \"c\" $(touch oops) `touch oops` é 漢"
NOTE = f"{NASTY}\nand more"
SECRET = "hf_s3cr3t"
#: In the first start of replica group 1, its node is not fit.
NODE_CHECK = '[ "$SLURM_ARRAY_TASK_ID" != 1 ] || [ "$SLURM_RESTART_COUNT" ] || { echo "the fan is off"; exit 1; }\n'
#: The learning rate must not depend on the number of steps, which is not known.
FLAGS = ("--lr_scheduler.total_steps=100000", "--checkpoint.enable", "--checkpoint.interval=10")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("recovery") / HOSTILE_NAME
    folder.mkdir()
    return folder


@pytest.fixture(scope="module")
def going(cluster: Workspace, sandbox: Sandbox, folder: Path) -> Iterator[LiveRun]:
    """It starts with two groups, and grows."""
    shell = cluster.with_env(
        {
            "TFT_OUTPUTS": str(folder / "out"),
            "TFT_LIGHTHOUSE_HOST": "127.0.0.1",
            "TFT_MIN_STEP_SECONDS": "0.3",
            "TFT_TIME_LIMIT_NOTICE": "4",
            "HF_TOKEN": SECRET,
        }
    )
    (folder / "env").symlink_to(shell.env["TFT_ENV"])
    shutil.copy(shell.root / "configs" / "debug-cpu.toml", folder / "c.toml")
    shutil.copy(shell.root / "configs" / "clusters" / "sandbox.yaml", folder / "p.yaml")
    settings = {
        "config": str(folder / "c.toml"),
        "profile": str(folder / "p.yaml"),
        "environment": str(folder / "env"),
        "variables": {"NOTE": NOTE},
    }
    (folder / "run.yaml").write_text(json.dumps(settings))
    (shell.root / "slurm" / "node-check.sh").write_text(NODE_CHECK)

    free = {name: value for name, value in shell.env.items() if name not in ("TFT_ENV", "TFT_CONFIG")}
    said = Workspace(shell.root, free).launcher(
        "submit", str(folder / "run.yaml"), "--replicas=2", "--compare-every=4", f"--name={NASTY}",
        "--time-limit=1-00:00:00",
        "--", f"--job.description={NASTY}\nand a second line", "--training.steps=100000", *FLAGS,
    )  # fmt: skip
    (name,) = re.findall(r"^run (tft-\d+): ", said, re.MULTILINE)
    going = LiveRun(shell, sandbox, Outputs(folder / "out").find(name), groups=2)
    try:
        with going.watcher:
            going.wait_for_full_quorum()
            assert "grows to 3 replica groups" in shell.launcher("scale", "--replicas=3")
            going.groups = 3
            going.wait_for_full_quorum()
            yield going
    finally:
        (shell.root / "slurm" / "node-check.sh").unlink()
        shell.launcher("cancel", "--now", name, timeout=120)


def test_nothing_that_was_said_is_changed_or_told_to_others(going: LiveRun, folder: Path) -> None:
    run = going.run
    assert run.manifest().extra_args[0].endswith("and a second line")
    assert run.manifest().config == str(folder / "c.toml")
    environ = going.rank(0).environ()
    assert environ["NOTE"] == NOTE
    assert environ["VIRTUAL_ENV"] == going.workspace.env["TFT_ENV"]
    for top in (
        going.workspace.root,
        folder,
    ):  # not `glob`: a checkpoint that is being written may get its name meanwhile
        assert not [place for place, folders, files in os.walk(top) if "oops" in (*folders, *files)]

    job = going.workspace.sh("scontrol", "show", "job", str(run.array_job_id))
    assert NASTY[:5] in job
    lines = [" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])]
    assert not [line for line in (job, *lines) if SECRET in line]
    for path in [Path(place, name) for place, _, names in os.walk(run.path) for name in names]:
        # The guardian makes a file for a moment, to see whether the disk has room.
        with contextlib.suppress(FileNotFoundError):
            assert not path.is_file() or SECRET.encode() not in path.read_bytes(), path


def test_an_unfit_node_was_left_out(going: LiveRun) -> None:
    events = read_events(going.run.events(1).read_bytes())
    unfit, host = [event.get("host") for event in events if event.kind == "launch"][:2]
    assert host != unfit
    told = going.workspace.launcher("monitor", going.run.name, "--once")
    assert "unfit node: slurm/node-check.sh failed: the fan is off; requeued" in told
    assert f"excluding {unfit})" in told


def test_its_owner_can_ask_for_it(going: LiveRun, folder: Path) -> None:
    shell, name = going.workspace, going.run.name
    assert name in shell.launcher("list")
    assert re.search(r"^ *0 +TRAINING", shell.launcher("monitor", name, "--once"), re.MULTILINE)
    assert re.search(r"guardian: running +lighthouse: up", shell.launcher("status", name))
    assert " step: " in shell.launcher("logs", name, "--replica=0", "--rank=0")
    code = (
        f"from launcher import find; r = find(outputs={str(folder / 'out')!r}); j = r.jobs[0];"
        "print(r.name, j.state, j.done(), bool(j.stdout()))"
    )
    assert shell.sh(sys.executable, "-c", code).split() == [name, "RUNNING", "False", "True"]
    assert "replica 0 rank 0" in shell.launcher("stacks", name)


def test_a_killed_rank_is_started_again_in_place(going: LiveRun) -> None:
    before = going.state.groups[1].attempt
    crash = going.recover_from(lambda: going.rank(1).kill())
    assert "was killed by SIGKILL" in crash.why
    assert (going.state.groups[1].attempt, going.state.groups[1].host) == (before + 1, crash.host)
    assert "restarted in place" in going.workspace.launcher("monitor", going.run.name, "--once")


def test_without_the_lighthouse_all_train_on(going: LiveRun) -> None:
    going.wait_for_full_quorum()
    before = [(group.attempt, group.failed_commits) for group in going.state.groups.values()]
    told = going.workspace.launcher("drill", "lighthouse", going.run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in told
    going.wait_for_full_quorum()
    assert [(group.attempt, group.failed_commits) for group in going.state.groups.values()] == before


@pytest.mark.release
def test_a_rank_without_memory_is_named(going: LiveRun) -> None:
    assert "add --yes" in going.workspace.launcher("drill", "out-of-memory", going.run.name)
    told = going.workspace.launcher("drill", "out-of-memory", going.run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in told


def test_a_hung_rank_is_killed_and_its_stacks_are_kept(going: LiveRun) -> None:
    going.wait_for_full_quorum()
    attempt = going.state.groups[1].attempt
    hang = going.recover_from(lambda: going.rank(1).send_signal(HANG))
    assert re.fullmatch(r"hang: rank 0 on worker-\d is in \w+\.py:\d+", hang.why)
    assert "train/injected_faults.py" in (going.run.rank_log_dir(1, attempt) / "stacks.0.txt").read_text()
    assert hang.survivor_stall_s < 40


@pytest.mark.release
def test_a_stopped_rank_is_named_though_it_says_nothing(going: LiveRun) -> None:
    hang = going.recover_from(lambda: going.rank(0).send_signal(signal.SIGSTOP), replica=0)
    assert re.match(r"hang: rank 0 on worker-\d is stopped", hang.why)


@pytest.mark.release
def test_near_its_time_limit_a_group_leaves_between_two_steps(going: LiveRun) -> None:
    going.wait_for_full_quorum()
    failed = going.failed_commits
    near = ("scancel", "--batch", "--signal=USR2", f"{going.run.array_job_id}_1")  # as Slurm itself would
    limit = going.recover_from(lambda: going.workspace.sh(*near))
    assert limit.why.startswith("time limit")
    assert going.failed_commits == failed


@pytest.mark.release
def test_a_task_whose_launcher_was_killed_is_requeued(going: LiveRun) -> None:
    gone = going.recover_from(lambda: task_processes(going.rank(1))[0].kill())
    assert "the group's launcher exited without reporting a reason" in gone.why
    assert "guardian: replica 1 is requeued" in going.workspace.launcher("monitor", going.run.name, "--once")


def test_a_group_moves_away_from_a_drained_node(going: LiveRun, sandbox: Sandbox) -> None:
    going.wait_for_full_quorum()
    failed, node = going.failed_commits, going.state.groups[0].host
    try:
        move = going.recover_from(lambda: sandbox.slurm().set_node_state(node, "DRAIN", "new driver"), replica=0)
    finally:
        sandbox.slurm().set_node_state(node, "RESUME")
    assert move.cause is Cause.MOVED
    assert going.state.groups[0].host != node
    assert going.failed_commits == failed


def test_a_group_whose_node_is_lost_comes_back_on_another_one(going: LiveRun, sandbox: Sandbox) -> None:
    going.wait_for_full_quorum()
    node = going.state.groups[1].host
    try:
        lost = going.recover_from(lambda: sandbox.slurm().set_node_state(node, "DOWN", "test"))
    finally:
        sandbox.slurm().set_node_state(node, "RESUME")
    assert (lost.why, lost.host) == ("node down", node)
    assert going.state.groups[1].host != node


def test_a_node_that_computes_wrongly_is_found_and_left(going: LiveRun) -> None:
    going.wait_for_full_quorum()
    node = going.state.groups[2].host
    wrong = going.recover_from(lambda: going.rank(2).send_signal(WRONG_GRADIENTS), replica=2)
    assert wrong.cause is Cause.UNFIT_NODE
    assert going.state.groups[2].host != node


def test_if_all_groups_are_lost_they_go_on_from_the_newest_checkpoint(going: LiveRun) -> None:
    eventually(lambda: list_checkpoints(going.run.checkpoints), 60, "one is saved")
    going.wait_for_full_quorum()
    step, attempts = going.state.step, [group.attempt for group in going.state.groups.values()]
    for rank in [going.rank(replica) for replica in range(3)]:
        rank.kill()
    again = [attempt + 1 for attempt in attempts]
    eventually(lambda: [group.attempt for group in going.state.groups.values()] == again, 60, "all start again")
    going.wait_for_full_quorum()
    assert going.state.step > step - 20
    logs = [going.run.log(replica, "out").read_text() for replica in range(3)]
    assert all(len(re.findall(r" step: +1 ", log)) <= 1 for log in logs), "they do not begin again"


def test_a_group_that_is_not_wanted_any_more_leaves(going: LiveRun) -> None:
    going.wait_for_full_quorum()
    failed, incidents = going.failed_commits, len(going.state.incidents)
    assert "replica group 2 leaves" in going.workspace.launcher("scale", "--replicas=2")
    going.groups = 2
    eventually(lambda: going.state.groups[2].state is GroupState.DONE, 60, "it has left")
    going.wait_for_full_quorum()
    assert (going.failed_commits, len(going.state.incidents)) == (failed, incidents)


def test_it_ends_with_a_model_that_shows_no_trace_of_all_that(
    going: LiveRun, workspace: Workspace, tmp_path: Path
) -> None:
    shell, run = going.workspace, going.run
    assert f"claimed by run {run.name}" in shell.launcher("lighthouse", "status")
    assert f"{run.name} is cancelled" in shell.launcher("cancel", timeout=120)
    assert run.name not in shell.launcher("list")
    eventually(lambda: not processes_mentioning(shell.env["TFT_OUTPUTS"]), 60, "nothing of it is left")
    shell.launcher("lighthouse", "status", code=1)

    last = list_checkpoints(run.checkpoints)[-1][0]
    words = ("configs/debug-cpu.toml", "--replicas=1", "--", *FLAGS, f"--training.steps={last}")
    alone = Terminal(
        workspace.with_env({"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1"}), tmp_path / "terminal", *words
    )
    assert alone.process.wait(240) == 0, alone.text
    assert assert_same_results(run, alone.run()) == last, "all that they have learnt was saved"
