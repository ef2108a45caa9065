"""The monitor follows a torchft job in which the kit has no part."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from launcher.common.network import free_ports
from tests.support.live_monitor import live_monitor
from tests.support.paths import REPOSITORY
from tests.support.processes import kill_tree
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

SCRIPT = REPOSITORY / "tests" / "trainers" / "plain_torchft.py"


def test_monitor_reports_a_killed_rank_its_recovery_and_the_end_of_the_job(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    programs = Path(sys.executable).parent
    env = os.environ | {
        "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "STEPS": "100000",
        "PYTHONPATH": str(REPOSITORY),
    }
    argv = [sys.executable, "-m", "launcher", "monitor", "--lighthouse-log", "lighthouse.log", "--replica-log", "53"]

    with live_monitor(argv, tmp_path, env) as monitor, contextlib.ExitStack() as stack:

        def start(log: str, *argv: str | Path, **variables: str) -> subprocess.Popen[bytes]:
            with (tmp_path / log).open("w") as file:  # A restart truncates the log, as a requeue does.
                process = subprocess.Popen(argv, cwd=tmp_path, env=env | variables, stdout=file, stderr=file)
            stack.callback(kill_tree, process)
            return process

        def start_group(group: int) -> subprocess.Popen[bytes]:
            torchrun = programs / "torchrun", f"--master_port={free_ports(1)[0]}", "--nproc_per_node=1", SCRIPT
            return start(f"53/job-53_{group}.out", *torchrun, REPLICA_GROUP_ID=str(group))

        def wait_for_commits(group: int) -> None:
            log = tmp_path / f"53/job-53_{group}.out"
            eventually(lambda: log.read_text().count("should_commit=True") >= 5, 120, f"group {group} trains")

        monitor.wait_for("waiting for 53")
        (tmp_path / "53").mkdir()
        start("lighthouse.log", programs / "torchft_lighthouse", f"--bind=127.0.0.1:{port}", "--min_replicas=1")
        survivor, victim = start_group(0), start_group(1)
        wait_for_commits(0)
        wait_for_commits(1)
        monitor.wait_for("2 of 2 replica groups")

        (rank,) = psutil.Process(victim.pid).children()
        rank.kill()
        monitor.wait_for("1 of 2 replica groups; replica 1 LOST")
        victim.wait(60)
        restarted = start_group(1)
        wait_for_commits(1)
        monitor.wait_for("replica 1 RECOVERED")

        kill_tree(survivor)
        kill_tree(restarted)
        monitor.wait_for("CRITICAL quorum_stalled: no replica group has committed a step", 120)
        monitor.stop()
        monitor.assert_one_loss_and_recovery()
        assert monitor.wandb.alerts[2:] == ["torchft-job: quorum_stalled"]
