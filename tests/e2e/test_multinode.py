"""Replica groups of two nodes each, on a real Slurm: a lost part costs that group only."""

from __future__ import annotations

import re
import shutil
import signal

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.slurm_training import shell, start_run
from tests.support.workspace import Workspace

__all__ = ["shell"]
pytestmark = pytest.mark.slurm


@pytest.fixture
def signals(shell: Workspace) -> Workspace:
    """Slurm signals processes as with ``proctrack/cgroup``: only the first one of each step, and never srun.

    The sandbox's ``proctrack/linuxproc`` signals all but those that are named like its own process.
    """
    folder = shell.root / "bin"
    folder.mkdir(exist_ok=True)
    (folder / "slurmstepd").symlink_to(str(shutil.which("srun")))
    (folder / "srun").write_text(f'#!/bin/bash\nexec -a srun {folder}/slurmstepd "$@"\n')
    (folder / "srun").chmod(0o755)
    return shell.with_env({"PATH": f"{folder}:{shell.env['PATH']}"})


@pytest.mark.timeout(400)
def test_groups_of_two_nodes_survive_a_stopped_rank_and_make_room(signals: Workspace, sandbox: Sandbox) -> None:
    with start_run(signals, sandbox, submit=["--nodes-per-replica=2"]) as going:
        going.wait_for_full_quorum()
        manifest = going.run.manifest()
        assert (manifest.nodes_per_group, manifest.ranks_per_group) == (2, 2)
        first, second = going.state.groups[1].nodes

        # A rank on the second node is stopped, and so cannot say anything. It is named all the same, and both nodes'
        # ranks start again, in place.
        hang = going.recover_from(lambda: going.rank(1, node=1).send_signal(signal.SIGSTOP))
        assert re.fullmatch(rf"hang: rank 1 on {second} is stopped.*; it is in \w+\.py:\d+", hang.why)
        assert hang.host == second
        assert (going.state.groups[1].attempt, going.state.groups[1].nodes) == (2, (first, second))

        # Slurm wants the nodes for another job: both nodes finish the step, and group 0 repeats none.
        failed = going.state.groups[0].failed_commits
        going.recover_from(lambda: signals.sh("scontrol", "requeue", f"{going.run.array_job_id}_1"))
        assert going.state.groups[0].failed_commits == failed
        assert going.state.groups[0].attempt == 1, "the survivor is the same all along"


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_group_that_loses_one_of_its_nodes_comes_back_on_two_good_ones(shell: Workspace, sandbox: Sandbox) -> None:
    with start_run(shell, sandbox, submit=["--nodes-per-replica=2"]) as going:
        going.wait_for_full_quorum()
        second = going.state.groups[1].nodes[1]
        lost = going.recover_from(lambda: sandbox.slurm().set_node_state(second, "DOWN", "test"))
        sandbox.slurm().set_node_state(second, "RESUME")
        assert (lost.why, lost.host) == ("node down", second)
        assert second not in going.state.groups[1].nodes
        assert len(going.state.groups[1].nodes) == 2
        assert going.state.groups[0].attempt == 1
