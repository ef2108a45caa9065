"""Inject every kind of failure, one after the other, into one run with three replica groups.

The run must recover without intervention, and its weights must be bit-identical to those of an undisturbed run. Names,
paths and values contain characters that expose missing quotes. Each test also works on its own.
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
from launcher.common.protocol.exit_causes import Cause
from launcher.run.directory import Outputs
from launcher.tools.sandbox import Sandbox
from launcher.tracking.state.group_state import GroupState
from launcher.train.runtime.injected_faults import HANG, WRONG_GRADIENTS
from tests.support.paths import HOSTILE_NAME
from tests.support.processes import processes_mentioning, task_processes
from tests.support.slurm_training import LiveRun, assert_same_results
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(300)]
SHELL_METACHARACTERS = "a 'b' \"c\" $(touch oops) `touch oops` é 漢"
NOTE = f"{SHELL_METACHARACTERS}\nand more"
SECRET = "hf_s3cr3t"
#: Fails in the first attempt of replica group 1.
NODE_CHECK = '[ "$SLURM_ARRAY_TASK_ID" != 1 ] || [ "$SLURM_RESTART_COUNT" ] || { echo "the fan is off"; exit 1; }\n'
#: The learning rate must not depend on the number of steps, which varies between test runs.
FLAGS = ("--lr_scheduler.total_steps=100000", "--checkpoint.enable", "--checkpoint.interval=10")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("recovery") / HOSTILE_NAME
    folder.mkdir()
    return folder


@pytest.fixture(scope="module")
def live_run(cluster: Workspace, sandbox: Sandbox, folder: Path) -> Iterator[LiveRun]:
    """A run that starts with two replica groups and is scaled to three."""
    shell = cluster.with_env(
        {
            "TFT_OUTPUTS": str(folder / "out"),
            "TFT_LIGHTHOUSE_HOST": "127.0.0.1",
            "TFT_MIN_STEP_SECONDS": "0.6",  # The last test repeats every step.
            "TFT_TIME_LIMIT_NOTICE": "4",
            "HF_TOKEN": SECRET,
        }
    )
    (folder / "env").symlink_to(shell.env["TFT_ENV"])
    shutil.copy(shell.root / "configs" / "debug-cpu.toml", folder / "c.toml")
    shutil.copy(shell.root / "configs" / "clusters" / "sandbox.yaml", folder / "p.yaml")
    literal_folder = re.sub("[$`]", r"\\\g<0>", str(folder))
    settings = {
        "config": f"{literal_folder}/c.toml",
        "profile": f"{literal_folder}/p.yaml",
        "environment": f"{literal_folder}/env",
        "variables": {"NOTE": re.sub("[$`]", r"\\\g<0>", NOTE)},
    }
    (folder / "run.yaml").write_text(json.dumps(settings))
    (shell.root / "slurm" / "node-check.sh").write_text(NODE_CHECK)

    env = {name: value for name, value in shell.env.items() if name not in ("TFT_ENV", "TFT_CONFIG")}
    output = Workspace(shell.root, env).launcher(
        "submit", str(folder / "run.yaml"), "--replicas=2", "--compare-every=4", f"--name={SHELL_METACHARACTERS}",
        "--time-limit=1-00:00:00",
        "--", f"--job.description={SHELL_METACHARACTERS}\nand a second line", "--training.steps=100000", *FLAGS,
    )  # fmt: skip
    (name,) = re.findall(r"^run (tft-\d+): ", output, re.MULTILINE)
    run = LiveRun(shell, sandbox, Outputs(folder / "out").find(name), groups=2)
    try:
        with run.watcher:
            run.wait_for_full_quorum()
            assert "grows to 3 replica groups" in shell.launcher("scale", "--replicas=3")
            run.groups = 3
            run.wait_for_full_quorum()
            yield run
    finally:
        (shell.root / "slurm" / "node-check.sh").unlink()
        shell.launcher("cancel", "--now", name, timeout=120)


def test_submitted_run_keeps_special_characters_in_arguments_and_exposes_no_secret(
    live_run: LiveRun, folder: Path
) -> None:
    run = live_run.run
    assert run.manifest().extra_args[0].endswith("and a second line")
    assert run.manifest().config == str(folder / "c.toml")
    environ = live_run.rank(0).environ()
    assert environ["NOTE"] == NOTE
    assert environ["VIRTUAL_ENV"] == live_run.workspace.env["TFT_ENV"]
    for top in (live_run.workspace.root, folder):  # `glob` can fail if a checkpoint directory is renamed meanwhile.
        assert not [directory for directory, folders, files in os.walk(top) if "oops" in (*folders, *files)]

    job = live_run.workspace.sh("scontrol", "show", "job", str(run.array_job_id))
    assert SHELL_METACHARACTERS[:5] in job
    lines = [" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])]
    assert not [line for line in (job, *lines) if SECRET in line]
    for path in [Path(directory, name) for directory, _, names in os.walk(run.path) for name in names]:
        # The guardian briefly creates a file to check for free space.
        with contextlib.suppress(FileNotFoundError):
            assert not path.is_file() or SECRET.encode() not in path.read_bytes(), path


def test_group_is_requeued_away_from_node_that_fails_node_check_script(live_run: LiveRun) -> None:
    events = read_events(live_run.run.events(1).read_bytes())
    unhealthy_host, host = [event.get("host") for event in events if event.kind == "launch"][:2]
    assert host != unhealthy_host
    output = live_run.workspace.launcher("monitor", live_run.run.name, "--once")
    assert "unfit node: slurm/node-check.sh failed: the fan is off; requeued" in output
    assert f"excluding {unhealthy_host})" in output


def test_cli_and_python_api_show_status_and_logs_of_active_run(live_run: LiveRun, folder: Path) -> None:
    shell, name = live_run.workspace, live_run.run.name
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


def test_group_restarts_on_same_node_after_rank_is_killed(live_run: LiveRun) -> None:
    before = live_run.state.groups[1].attempt
    crash = live_run.recover_from(lambda: live_run.rank(1).kill())
    assert "was killed by SIGKILL" in crash.why
    assert (live_run.state.groups[1].attempt, live_run.state.groups[1].host) == (before + 1, crash.host)
    assert "restarted in place" in live_run.workspace.launcher("monitor", live_run.run.name, "--once")


def test_groups_keep_training_while_lighthouse_is_down(live_run: LiveRun) -> None:
    live_run.wait_for_full_quorum()
    before = [(group.attempt, group.failed_commits) for group in live_run.state.groups.values()]
    output = live_run.workspace.launcher("drill", "lighthouse", live_run.run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in output
    live_run.wait_for_full_quorum()
    assert [(group.attempt, group.failed_commits) for group in live_run.state.groups.values()] == before


@pytest.mark.release
def test_run_recovers_from_out_of_memory_drill_which_requires_yes_flag(live_run: LiveRun) -> None:
    assert "add --yes" in live_run.workspace.launcher("drill", "out-of-memory", live_run.run.name)
    output = live_run.workspace.launcher("drill", "out-of-memory", live_run.run.name, "--yes", timeout=150)
    assert "verdict: PASSED" in output


def test_hung_rank_is_killed_and_its_stacks_are_saved(live_run: LiveRun) -> None:
    live_run.wait_for_full_quorum()
    attempt = live_run.state.groups[1].attempt
    hang = live_run.recover_from(lambda: live_run.rank(1).send_signal(HANG))
    assert re.fullmatch(r"hang: rank 0 on worker-\d is in \w+\.py:\d+", hang.why)
    assert "runtime/injected_faults.py" in (live_run.run.rank_log_dir(1, attempt) / "stacks.0.txt").read_text()
    assert hang.survivor_stall_s < 40


@pytest.mark.release
def test_stopped_rank_is_identified_in_hang_report(live_run: LiveRun) -> None:
    hang = live_run.recover_from(lambda: live_run.rank(0).send_signal(signal.SIGSTOP), replica=0)
    assert re.match(r"hang: rank 0 on worker-\d is stopped", hang.why)


@pytest.mark.release
def test_group_leaves_on_time_limit_signal_and_rejoins_without_failed_commit(live_run: LiveRun) -> None:
    live_run.wait_for_full_quorum()
    failed = live_run.failed_commits
    time_limit_signal = (
        "scancel",
        "--batch",
        "--signal=USR2",
        f"{live_run.run.array_job_id}_1",
    )  # Slurm sends this signal.
    incident = live_run.recover_from(lambda: live_run.workspace.sh(*time_limit_signal))
    assert incident.why.startswith("time limit")
    assert live_run.failed_commits == failed


@pytest.mark.release
def test_guardian_requeues_task_whose_launcher_was_killed(live_run: LiveRun) -> None:
    incident = live_run.recover_from(lambda: task_processes(live_run.rank(1))[0].kill())
    assert "the group's launcher exited without reporting a reason" in incident.why
    assert "guardian: replica 1 is requeued" in live_run.workspace.launcher("monitor", live_run.run.name, "--once")


def test_group_moves_off_drained_node_without_failed_commit(live_run: LiveRun, sandbox: Sandbox) -> None:
    live_run.wait_for_full_quorum()
    failed, node = live_run.failed_commits, live_run.state.groups[0].host
    try:
        move = live_run.recover_from(lambda: sandbox.slurm().set_node_state(node, "DRAIN", "new driver"), replica=0)
    finally:
        sandbox.slurm().set_node_state(node, "RESUME")
    assert move.cause is Cause.MOVED
    assert live_run.state.groups[0].host != node
    assert live_run.failed_commits == failed


def test_group_restarts_on_another_node_after_node_loss(live_run: LiveRun, sandbox: Sandbox) -> None:
    live_run.wait_for_full_quorum()
    node = live_run.state.groups[1].host
    try:
        lost = live_run.recover_from(lambda: sandbox.slurm().set_node_state(node, "DOWN", "test"))
    finally:
        sandbox.slurm().set_node_state(node, "RESUME")
    assert (lost.why, lost.host) == ("node down", node)
    assert live_run.state.groups[1].host != node


def test_group_that_computes_wrong_gradients_moves_to_another_node(live_run: LiveRun) -> None:
    live_run.wait_for_full_quorum()
    node = live_run.state.groups[2].host
    incident = live_run.recover_from(lambda: live_run.rank(2).send_signal(WRONG_GRADIENTS), replica=2)
    assert incident.cause is Cause.UNFIT_NODE
    assert live_run.state.groups[2].host != node


def test_groups_resume_from_latest_checkpoint_when_all_are_lost(live_run: LiveRun) -> None:
    eventually(lambda: list_checkpoints(live_run.run.checkpoints), 60, "a checkpoint is saved")
    live_run.wait_for_full_quorum()
    step, attempts = live_run.state.step, [group.attempt for group in live_run.state.groups.values()]
    for rank in [live_run.rank(replica) for replica in range(3)]:
        rank.kill()
    next_attempts = [attempt + 1 for attempt in attempts]
    eventually(
        lambda: [group.attempt for group in live_run.state.groups.values()] == next_attempts, 60, "all groups restart"
    )
    live_run.wait_for_full_quorum()
    assert live_run.state.step > step - 20
    logs = [live_run.run.log(replica, "out").read_text() for replica in range(3)]
    assert all(len(re.findall(r" step: +1 ", log)) <= 1 for log in logs), "the groups must not restart from step 1"


def test_scale_down_removes_group_without_incident(live_run: LiveRun) -> None:
    live_run.wait_for_full_quorum()
    failed, incidents = live_run.failed_commits, len(live_run.state.incidents)
    assert "replica group 2 leaves" in live_run.workspace.launcher("scale", "--replicas=2")
    live_run.groups = 2
    eventually(lambda: live_run.state.groups[2].state is GroupState.DONE, 60, "group 2 leaves")
    live_run.wait_for_full_quorum()
    assert (live_run.failed_commits, len(live_run.state.incidents)) == (failed, incidents)


@pytest.mark.timeout(900)  # The reference repeats every step that the earlier tests trained.
def test_cancel_saves_last_step_and_weights_after_any_earlier_failures_match_undisturbed_run(
    live_run: LiveRun, workspace: Workspace, tmp_path: Path
) -> None:
    shell, run = live_run.workspace, live_run.run
    assert f"claimed by run {run.name}" in shell.launcher("lighthouse", "status")
    assert f"{run.name} is cancelled" in shell.launcher("cancel", timeout=120)
    assert run.name not in shell.launcher("list")
    eventually(lambda: not processes_mentioning(shell.env["TFT_OUTPUTS"]), 60, "all of the run's processes exit")
    shell.launcher("lighthouse", "status", code=1)

    last = list_checkpoints(run.checkpoints)[-1][0]
    arguments = ("configs/debug-cpu.toml", "--replicas=1", "--", *FLAGS, f"--training.steps={last}")
    reference = Terminal(
        workspace.with_env({"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1"}), tmp_path / "terminal", *arguments
    )
    assert reference.wait_while_training() == 0, reference.text
    assert assert_same_results(run, reference.run()) == last, "the last step must be saved"
