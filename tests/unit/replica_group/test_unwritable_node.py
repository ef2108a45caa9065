"""A launcher that cannot write to the run directory leaves its node. `tests/simulation` covers the guardian's part."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from launcher.config.setting_layers import read_task_settings
from launcher.node.task_context import TaskContext
from launcher.replica_group import launcher_loop
from launcher.replica_group.outcomes import REQUEUE_EXIT_CODE, TaskExit
from launcher.run.directory import Outputs
from launcher.run.manifest import Manifest
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun


@pytest.mark.parametrize(("disk_error", "failed_nodes"), [("", ("w1",)), ("No space left on device", ())])
def test_launcher_that_cannot_claim_an_attempt_blames_its_node_unless_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk_error: str, failed_nodes: tuple[str, ...]
) -> None:
    run = Outputs(tmp_path).run_for_array(50)
    run.path.mkdir(parents=True)
    run.groups.touch()  # Not even root can create a lease below a file.
    monkeypatch.setattr(launcher_loop, "DISK_RETRY_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(launcher_loop, "probe_disk_full", lambda folder: disk_error)
    fake_run = FakeRun()
    fake_run.on("sinfo", out="main*|w1|alloc|gpu:8\nmain*|w2|alloc|gpu:8\n")
    context = TaskContext(
        settings=read_task_settings({"TFT_DEVICE": "cpu"}),
        run=run,
        manifest=Manifest(run=run.name, array_job_id=50, group_size=2, ranks_per_group=1, config="c.toml"),
        replica=1,
        nodes=["w1", "w2"],
        task_id="50_1",
        slurm=Slurm(fake_run),
    )
    requeuer = Mock()
    launcher = launcher_loop.GroupLauncher(
        context,
        {},
        workload=Mock(),
        requeuer=requeuer,
        leave_requests=Mock(),
        exit_if_stopped=launcher_loop.exit_if_signaled,
    )

    assert launcher.run() == TaskExit(REQUEUE_EXIT_CODE)
    (request,) = requeuer.requeue.call_args.args
    assert tuple(request.failed_nodes) == failed_nodes
