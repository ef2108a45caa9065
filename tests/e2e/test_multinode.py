"""Replica groups of two nodes each on a real Slurm. A failure on one node affects only its own group."""

from __future__ import annotations

import re
import shutil
import signal

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import start_run
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm


@pytest.fixture
def cgroup_like_shell(shell: Workspace) -> Workspace:
    """Make Slurm signal processes as with ``proctrack/cgroup``: only the first process of each step, and never srun.

    The sandbox's ``proctrack/linuxproc`` signals every process that is not named slurmstepd.
    """
    folder = shell.root / "bin"
    folder.mkdir(exist_ok=True)
    (folder / "slurmstepd").symlink_to(str(shutil.which("srun")))
    (folder / "srun").write_text(f'#!/bin/bash\nexec -a srun {folder}/slurmstepd "$@"\n')
    (folder / "srun").chmod(0o755)
    return shell.with_env({"PATH": f"{folder}:{shell.env['PATH']}"})


@pytest.mark.release
@pytest.mark.timeout(400)
def test_two_node_group_recovers_from_stopped_rank_and_is_requeued_without_failed_commit(
    cgroup_like_shell: Workspace, sandbox: Sandbox
) -> None:
    with start_run(cgroup_like_shell, sandbox, submit=["--nodes-per-replica=2"]) as live_run:
        live_run.wait_for_full_quorum()
        manifest = live_run.run.manifest()
        assert (manifest.nodes_per_group, manifest.ranks_per_group) == (2, 2)
        first, second = live_run.state.groups[1].nodes

        # A stopped rank on the second node cannot respond. It is still identified, and the ranks of both nodes restart
        # in place.
        hang = live_run.recover_from(lambda: live_run.rank(1, node=1).send_signal(signal.SIGSTOP))
        assert re.fullmatch(rf"hang: rank 1 on {second} is stopped.*; it is in \w+\.py:\d+", hang.why)
        assert hang.host == second
        assert (live_run.state.groups[1].attempt, live_run.state.groups[1].nodes) == (2, (first, second))

        # On a requeue, both nodes finish the step, and group 0 repeats no step.
        failed = live_run.state.groups[0].failed_commits
        live_run.recover_from(lambda: cgroup_like_shell.sh("scontrol", "requeue", f"{live_run.run.array_job_id}_1"))
        assert live_run.state.groups[0].failed_commits == failed
        assert live_run.state.groups[0].attempt == 1, "group 0 must not restart"


@pytest.mark.release
@pytest.mark.timeout(300)
def test_two_node_group_restarts_on_healthy_nodes_after_node_loss(shell: Workspace, sandbox: Sandbox) -> None:
    with start_run(shell, sandbox, submit=["--nodes-per-replica=2"]) as live_run:
        live_run.wait_for_full_quorum()
        second = live_run.state.groups[1].nodes[1]
        lost = live_run.recover_from(lambda: sandbox.slurm().set_node_state(second, "DOWN", "test"))
        sandbox.slurm().set_node_state(second, "RESUME")
        assert (lost.why, lost.host) == ("node down", second)
        assert second not in live_run.state.groups[1].nodes
        assert len(live_run.state.groups[1].nodes) == 2
        assert live_run.state.groups[0].attempt == 1
