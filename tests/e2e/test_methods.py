"""Semi-synchronous training methods on a real Slurm, with killed and healed groups."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import running_lighthouse, start_run, submit_run
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.release, pytest.mark.slurm]
PORT = "29651"
#: Streaming DiLoCo. LocalSGD and plain DiLoCo use a subset of the same code.
STREAMING = (
    "--fault_tolerance.sync_steps=6",
    "--fault_tolerance.num_fragments=2",
    "--fault_tolerance.fragment_sync_delay=1",
    "--fault_tolerance.fragment_update_alpha=0.25",
)


@pytest.fixture
def shell(cluster: Workspace) -> Iterator[Workspace]:
    with running_lighthouse(cluster, PORT, TFT_MIN_STEP_SECONDS="0.1") as shell:
        yield shell


@pytest.mark.timeout(300)
def test_streaming_diloco_recovers_saves_on_cancel_and_resumes(shell: Workspace, sandbox: Sandbox) -> None:
    checkpoint_flags = ("--checkpoint.enable", "--checkpoint.interval=12")
    submit = ["--method=diloco", "--", "--training.steps=6000", *STREAMING, *checkpoint_flags]
    with start_run(shell, sandbox, submit=submit) as live_run:
        incident = live_run.recover_from(lambda: live_run.rank(1).kill())
        assert incident.healed_from == 0
        assert live_run.state.groups[0].failed_commits <= 1
        assert live_run.state.groups[0].attempt == 1

        # When all groups are lost at once, they resume from the latest checkpoint.
        eventually(lambda: list_checkpoints(live_run.run.checkpoints), 60, "a checkpoint is saved")
        for rank in [live_run.rank(0), live_run.rank(1)]:
            rank.kill()
        eventually(
            lambda: [group.attempt for group in live_run.state.groups.values()] == [2, 3], 60, "both groups restart"
        )
        live_run.wait_for_full_quorum()
        logs = [live_run.run.log(group, "out").read_text() for group in (0, 1)]
        assert [len(re.findall(r" step: +1 ", log)) for log in logs] == [1, 1], (
            "the groups must not restart from step 1"
        )
        assert not live_run.state.weights.first_mismatch

        # Cancelling the run saves the progress since that checkpoint.
        shell.launcher("cancel", live_run.run.name, timeout=120)
    step = list_checkpoints(live_run.run.checkpoints)[-1][0]
    last = step - step % 6 + 6
    resume = ("--resume", live_run.run.name, "--replicas=1", "--", f"--training.steps={last}")
    new = shell.outputs.run_for_array(submit_run(shell, *resume))
    eventually(new.finished.exists, 90, "the resumed run finishes")
    assert re.findall(r" step: +(\d+) ", new.log(0, "out").read_text()) == [str(n) for n in range(step + 1, last + 1)]
    shell.launcher("export", new.name)
    assert (new.exports / f"step-{last}" / "config.json").is_file()
