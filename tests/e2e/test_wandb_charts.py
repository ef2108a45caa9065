"""What the dashboard would draw after a lost group 0, a rollback and a resume, compared with the ranks' own logs."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from launcher.common.events import read_events
from launcher.common.events.event_types import MetricsEvent, StartEvent
from launcher.extras.report import page, read_history
from launcher.run.directory import RunDir
from launcher.tracking.watcher import load_run_state
from tests.support.waiting import eventually
from tests.support.wandb_server import WandbServer
from tests.support.workspace import Terminal, Workspace

CALLBACK = """
import tiny_llama
from launcher.train.metrics.callbacks import after_step

@after_step
def double_loss(step):
    return {"double_loss": 2 * step.loss}
"""
FLAGS = (
    "--experimental.custom_import=charted_llama --training.steps=1000 --metrics.log_freq=2 --checkpoint.enable "
    "--checkpoint.interval=4 --checkpoint.keep_latest_k=0 --validation.enable --validation.freq=5 "
    "--validation.dataset=debug --validation.seq_len=32 --validation.steps=1 --training.global_batch_size=3"
)
GROUPS = (0, 1, 2)
TOKENS_PER_GROUP = 32
LOSS_LINE = r"- step: +(\d+) +loss: +(\S+)"


def events(run: RunDir, replica: int, kind: type) -> list:
    path = run.events(replica)
    return [event for event in read_events(path.read_bytes() if path.exists() else b"") if isinstance(event, kind)]


def kill(run: RunDir, *replicas: int) -> None:
    for pid in [events(run, replica, StartEvent)[-1].pid for replica in replicas]:
        os.kill(pid, signal.SIGKILL)


def wait_for_shared_steps(run: RunDir, attempt: int, count: int) -> None:
    def logged() -> int:
        return sum(event.attempt == attempt and event.participants == 3 for event in events(run, 0, MetricsEvent))

    eventually(lambda: logged() >= count, 200, f"attempt {attempt} of group 0 trains with the others")


def stop(terminal: Terminal) -> None:
    os.killpg(terminal.process.pid, signal.SIGINT)
    assert terminal.wait_for_exit(120) == 130, terminal.text


def logged_values(run: RunDir, pattern: str, replicas: tuple[int, ...] = GROUPS) -> list[tuple[int, float]]:
    """Return the steps and values in the ranks' text logs, in time order."""
    lines = [line for replica in replicas for line in run.log(replica, "out").read_text().splitlines()]
    matches = [match for line in lines if (match := re.search(rf"(\d{{4}}-\S+ [\d:,]+).*{pattern}", line))]
    return [(int(match[2]), float(match[3])) for match in sorted(matches, key=lambda match: match[1])]


@pytest.mark.release
@pytest.mark.timeout(600)
def test_charts_and_job_logs_show_a_lost_group_a_rollback_and_a_resume(
    workspace: Workspace, wandb_server: WandbServer, tmp_path: Path
) -> None:
    (workspace.root / "charted_llama.py").write_text(CALLBACK)
    settings = {"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1", "TFT_MIN_STEP_SECONDS": "0.5"}
    shell = workspace.with_env(wandb_server.environment | settings)
    options = ["configs/debug-cpu.toml", "--replicas=3", "--batch-schedule=elastic", "--name=small-lr"]
    terminal = Terminal(shell, tmp_path / "first", *options, "--", *FLAGS.split())
    try:
        first = terminal.run()
        wait_for_shared_steps(first, attempt=1, count=4)
        eventually((first.checkpoints / "step-4").exists, 60, "the first checkpoint is saved")
        kill(first, 0)
        wait_for_shared_steps(first, attempt=2, count=2)
        kill(first, *GROUPS)
        for checkpoint in first.checkpoints.glob("step-*"):  # The rollback must include the smaller steps.
            if checkpoint.name != "step-4":
                shutil.rmtree(checkpoint, ignore_errors=True)
        first.mark_saved(4)
        wait_for_shared_steps(first, attempt=3, count=12)
        stop(terminal)
        terminal = Terminal(shell, tmp_path / "second", f"--resume={first.name}")
        second = terminal.run()
        wait_for_shared_steps(second, attempt=1, count=4)
        stop(terminal)
    finally:
        terminal.process.kill()

    eventually(lambda: all(run.exit_codes for run in wandb_server.runs.values()), 30, "all W&B runs are finished")
    for selection in [first.name], [], [second.name]:
        shell.launcher("dashboard", *selection)
        assert all(wandb_server.panels().values()), wandb_server.panels()
        for run in first, second:
            check_curves(wandb_server, run)
    check_rollback_and_tokens(wandb_server, first, second)
    check_group_lines(wandb_server, second)
    check_job_log_and_report(first)


def line(server: WandbServer, title: str, run: RunDir, writer: str = "") -> list[tuple[float, float]]:
    label = f"{run.name} (small-lr) {writer}".rstrip()
    (points,) = [points for (name, _), points in server.lines(title).items() if name == label]
    return points


def check_curves(server: WandbServer, run: RunDir) -> None:
    losses = logged_values(run, LOSS_LINE)
    assert {(step, round(loss, 5)) for step, loss in line(server, "Loss of the run", run)} == set(losses)
    latest_values = {
        "Loss of the run": losses,
        "Gradient norm": logged_values(run, r"step: +(\d+) .* grad_norm: +(\S+)"),
        "Validation loss": logged_values(run, r"validation loss of debug after step (\d+): (\S+)"),
        "Custom metrics": [(step, 2 * loss) for step, loss in losses],
        "Learning rate": [(each.step, each.lr) for replica in GROUPS for each in events(run, replica, MetricsEvent)],
    }
    for title, values in latest_values.items():
        assert dict(line(server, title, run)) == pytest.approx(dict(values), rel=2e-4), title


def check_rollback_and_tokens(server: WandbServer, first: RunDir, second: RunDir) -> None:
    losses = line(server, "Loss of the run", first)
    assert len(set(losses)) > len(dict(losses)), "the repeated steps had larger batches, and so have new losses"
    members = [
        count for count, _ in itertools.groupby(y for _, y in line(server, "Replica groups in the quorum", first))
    ]
    assert members[members.index(3) :][:3] == [3, 2, 3]
    assert line(server, "Failures", first)[-1][1] == 4

    resumed_step = second.manifest().initial_step
    assert (losses[-1][0], line(server, "Loss of the run", second)[0][0]) == (resumed_step // 2 * 2, losses[-1][0] + 2)
    by_tokens = line(server, "Loss by tokens", first)
    assert [loss for _, loss in by_tokens] == [loss for _, loss in losses]
    gaps = [later - earlier for (earlier, _), (later, _) in itertools.pairwise(by_tokens[1:])]
    assert min(gap for gap in gaps if gap > 0) < max(gaps) == 6 * TOKENS_PER_GROUP, "the batch shrank without group 0"
    state = load_run_state(second)
    unlogged_tokens = state.step % 2 * 3 * TOKENS_PER_GROUP
    assert line(server, "Loss by tokens", second)[-1][0] == state.tokens - unlogged_tokens


def check_group_lines(server: WandbServer, run: RunDir) -> None:
    for replica in GROUPS:
        expected = dict(logged_values(run, LOSS_LINE, (replica,)))
        assert dict(line(server, "Loss", run, f"replica {replica}")) == pytest.approx(expected, abs=1e-5)
    rows = [row for group in server.runs_of_type("replica") for row in group.rows if "n_tokens_seen" in row]
    ratios = [row["loss_metrics/global_max_loss"] / row["loss_metrics/global_avg_loss"] for row in rows]
    assert 1 < min(ratios) <= max(ratios) < 1.2


def check_job_log_and_report(run: RunDir) -> None:
    assert re.search(
        r"(?s)after step \d+: lost replica 0; the quorum has replicas 1, 2\n"
        r".*after step (\d+): replica 0 joined; the quorum has replicas 0, 1, 2\n"
        r".*after step \1: replica 0 healed from replica 1\n",
        run.log(1, "out").read_text(),
    )
    history = read_history(run)
    repeated_at = [event.t for event in events(run, 0, MetricsEvent) if event.attempt == 3]
    speeds = [speed for t, speed in page.throughput_series(history)[1] if repeated_at[0] < t < repeated_at[-1]]
    assert min(speeds) > 0
    assert "repeated after a rollback" in page.render_html(history)
