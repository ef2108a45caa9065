"""The README's failure drill on a real Slurm, with the real W&B client and a stand-in server."""

from __future__ import annotations

import itertools
import sys

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import PORT, start_run
from tests.support.waiting import eventually
from tests.support.wandb_server import ENTITY, WandbServer
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
FLAGS = (
    "--training.steps=5000 --validation.enable --validation.dataset=debug --validation.seq_len=32 "
    "--validation.local_batch_size=1 --validation.freq=4 --validation.steps=2"
)


@pytest.mark.release
@pytest.mark.timeout(400)
def test_run_with_node_loss_fills_every_wandb_dashboard_panel(cluster: Workspace, sandbox: Sandbox) -> None:
    with WandbServer() as server:
        shell = cluster.with_env(
            {
                **server.environment,
                "WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL": "0.5",  # The default is 15 s.
                "TFT_LIGHTHOUSE_PORT": PORT,
                "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{PORT}",
                "TFT_MIN_STEP_SECONDS": "0.3",
                "TFT_EXTRA_ARGS": FLAGS,
            }
        )
        shell.launcher("lighthouse", "up", "--detach")
        try:
            with start_run(shell, sandbox) as live_run:
                shell.sh(sys.executable, "-m", "launcher", "dashboard", live_run.run.name, f"--entity={ENTITY}")
                live_run.wait_for_full_quorum()
                eventually(
                    lambda: sum(bool(run.rows) for run in server.runs_of_type("replica")) == 2,
                    60,
                    "both groups log to W&B",
                )
                node = live_run.state.groups[1].host
                try:
                    live_run.recover_from(
                        lambda: shell.sh("scontrol", "update", f"nodename={node}", "state=down", "reason=drill")
                    )
                finally:
                    sandbox.slurm().set_node_state(node, "RESUME")
                step = live_run.state.step
                eventually(
                    lambda: all(run.rows[-1]["_step"] >= step for run in server.runs_of_type("replica")),
                    60,
                    "both groups log again",
                )
                shell.launcher("cancel", "--now", live_run.run.name)
            (monitor,) = server.runs_of_type("controller")
            eventually(lambda: monitor.exit_codes, 60, "the monitor uploads its last row")
        finally:
            shell.launcher("lighthouse", "down")

    assert [title for title, has_data in server.panels().items() if not has_data] == []
    members = [count for count, _ in itertools.groupby(monitor.values("tft/quorum_members"))]
    assert members[members.index(2) :][:3] == [2, 1, 2]
    assert server.alerts == [f"{live_run.run.name}: replica 1 is lost"]
    assert monitor.exit_codes == [0]

    survivor, restarted = (
        run.values("_step") for run in sorted(server.runs_of_type("replica"), key=lambda run: run.id)
    )
    assert survivor == [*range(survivor[0], survivor[-1] + 1)]
    assert restarted == sorted(set(restarted))
