"""The lighthouse as a Slurm job: Slurm starts it elsewhere, and the replica groups train on meanwhile."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from launcher.lighthouse import LighthouseDir
from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import start_run
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.release, pytest.mark.slurm]
PORT = "29663"
#: Seconds for Slurm to notice the lost node and to start the job again, also with a cluster's delay.
REQUEUE_SECONDS = 300


@pytest.fixture(scope="module")
def sandbox() -> Iterator[Sandbox]:
    """One node more than usual: two replica groups, the lighthouse, and where it moves to."""
    if os.geteuid() != 0:
        pytest.skip("a Slurm sandbox needs root")
    sandbox = Sandbox(Path(f"/run/tft-test-l{os.getpid()}"))
    sandbox.up(4)
    yield sandbox
    sandbox.down()


def crash(sandbox: Sandbox, node: str) -> None:
    """Kill every process of a node at once, as if its power were cut."""
    daemons, jobs = list[psutil.Process](), list[psutil.Process]()
    for process in sandbox.processes():
        with contextlib.suppress(psutil.Error):  # it has just ended
            if process.cmdline() == ["slurmd", "-D", "-N", node]:
                daemons.append(process)
            elif process.environ().get("SLURMD_NODENAME") == node:
                daemons += [one for one in process.parents() if one.name() == "slurmstepd"]
                jobs.append(process)
    for process in (*daemons, *jobs):  # the daemons would tell of the end of the jobs
        with contextlib.suppress(psutil.Error):
            process.kill()


@pytest.mark.timeout(900)
def test_groups_train_on_while_slurm_starts_the_lighthouse_elsewhere(cluster: Workspace, sandbox: Sandbox) -> None:
    settings = {
        "TFT_LIGHTHOUSE_PORT": PORT,
        "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{PORT}",
        "TFT_MIN_STEP_SECONDS": "0.3",
        "TFT_EXTRA_ARGS": "--training.steps 5000",
    }
    shell = cluster.with_env(settings)
    job = int(shell.sh("sbatch", "--parsable", "slurm/lighthouse.sbatch"))
    folder = LighthouseDir(shell.outputs.lighthouses / "job")

    def node() -> str:
        return shell.sh("squeue", "--noheader", f"--jobs={job}", "--format=%N").strip()

    try:
        eventually(folder.address, 60, "it is published")
        with start_run(shell, sandbox) as going:

            def moves(happening: Callable[[], object]) -> None:
                going.wait_for_full_quorum()
                before, quorum, step = folder.address(), going.state.quorum_id, going.state.step
                told = [(g.attempt, g.failed_commits) for g in going.state.groups.values()]
                assert before is not None
                happening()
                eventually(
                    lambda: (now := folder.address()) and now.pid != before.pid, REQUEUE_SECONDS, "it is published anew"
                )
                assert going.state.step > step + 8
                assert [(g.attempt, g.failed_commits) for g in going.state.groups.values()] == told
                going.recover_from(lambda: going.rank(1).kill())
                assert going.state.quorum_id > quorum + 50, "past every id that managers have had"

            # Its node is lost with everything on it.
            lost = node()
            moves(lambda: crash(sandbox, lost))
            assert node() != lost
            # Its time limit is near, Slurm says: it has itself requeued.
            moves(lambda: shell.sh("scancel", "--batch", "--signal=USR2", str(job)))
    finally:
        sandbox.slurm().cancel(job)
        eventually(lambda: not any(j.is_active for j in sandbox.slurm().jobs(job)), 60, "it ends")
    assert folder.address() is None, "it has ended in order"
