"""The exits of a command's ranks are collected even if torchrun runs without the hooks."""

import json

import pytest

from launcher.extras.hooks.rank_records import RankRecord
from launcher.extras.own_command.processes.rank_exits import RankExits
from launcher.node.launch_spec import LaunchSpec


@pytest.mark.parametrize(
    ("status", "pid", "expected"),
    [(-9, 70, {0: -9, 1: 1}), (-9, 60, {1: 1}), (-15, 70, {1: 1})],
    ids=["killed", "killed before a restart", "terminated by srun"],
)
def test_rank_that_torchrun_logs_as_killed_is_not_hidden_by_the_error_of_its_peer(tmp_path, status, pid, expected):
    log = tmp_path / "0.log"
    log.write_text(f"E0104 api.py:1002] failed (exitcode: {status}) local_rank: 0 (pid: {pid}) of binary: python\n")
    (tmp_path / "1.error").write_text(json.dumps({"message": "Connection closed by peer", "node": "worker-0"}))
    spec = LaunchSpec(entry="", flags=["run.sh"], env={}, folder=str(tmp_path), ranks=2, master="", nodes=["worker-0"])
    records = {rank: RankRecord(pid=70 + rank, own_pid=70 + rank, node="worker-0") for rank in range(2)}

    exits = RankExits(spec, log, lambda: records).merged_exits(1)
    assert {rank: exited.status for rank, exited in exits.items()} == expected
