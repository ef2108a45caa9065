"""Methods beside the usual one, on a real Slurm: groups learn together, one is killed, and comes back."""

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
#: Streaming DiLoCo. LocalSGD and plain DiLoCo use a part of the same code.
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
def test_groups_that_train_by_themselves(shell: Workspace, sandbox: Sandbox) -> None:
    saves = ("--checkpoint.enable", "--checkpoint.interval=12")
    submit = ["--method=diloco", "--", "--training.steps=6000", *STREAMING, *saves]
    with start_run(shell, sandbox, submit=submit) as going:
        incident = going.recover_from(lambda: going.rank(1).kill())
        assert incident.healed_from == 0
        assert going.state.groups[0].failed_commits <= 1
        assert going.state.groups[0].attempt == 1

        # All groups are lost at once: they go on from the newest checkpoint.
        eventually(lambda: list_checkpoints(going.run.checkpoints), 60, "one is saved")
        for rank in [going.rank(0), going.rank(1)]:
            rank.kill()
        eventually(lambda: [group.attempt for group in going.state.groups.values()] == [2, 3], 60, "both start again")
        going.wait_for_full_quorum()
        logs = [going.run.log(group, "out").read_text() for group in (0, 1)]
        assert [len(re.findall(r" step: +1 ", log)) for log in logs] == [1, 1], "they do not begin again"
        assert not going.state.weights.first_mismatch

        # What they have learnt since then is saved, too, when the run is cancelled.
        shell.launcher("cancel", going.run.name, timeout=120)
    step = list_checkpoints(going.run.checkpoints)[-1][0]
    last = step - step % 6 + 6
    resume = ("--resume", going.run.name, "--replicas=1", "--", f"--training.steps={last}")
    new = shell.outputs.run_for_array(submit_run(shell, *resume))
    eventually(new.finished.exists, 90, "a new run goes on")
    assert re.findall(r" step: +(\d+) ", new.log(0, "out").read_text()) == [str(n) for n in range(step + 1, last + 1)]
    shell.launcher("export", new.name)
    assert (new.exports / f"step-{last}" / "config.json").is_file()
