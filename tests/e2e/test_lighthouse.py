"""Run the real lighthouse under its supervisor on loopback, with real torchft managers as clients."""

from __future__ import annotations

import datetime
import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
import warnings
from pathlib import Path
from typing import Any

import psutil
import pytest

from launcher.common.errors import KitError
from launcher.common.events import read_events
from launcher.common.network import free_port
from launcher.common.protocol.torchft_adapter import load_native_module
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.client import connection_problem, query_group_count
from launcher.lighthouse.hosted import start_hosted
from launcher.lighthouse.process import stop_lighthouse, terminate_supervisor
from launcher.lighthouse.registry import Quorum, is_supervisor_alive
from launcher.lighthouse.relay import Relay
from launcher.run.directory import Outputs
from launcher.run.manifest import Manifest
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

LIGHTHOUSE_UP = [sys.executable, "-m", "launcher", "lighthouse", "up", "--host", "127.0.0.1"]
TIMEOUT = datetime.timedelta(seconds=60)


@pytest.fixture
def port() -> str:
    return str(free_port())


@pytest.fixture
def lighthouse_dir(workspace: Workspace, port: str) -> LighthouseDir:
    # Other tests leave the records of killed lighthouses.
    shutil.rmtree(workspace.outputs.lighthouses, ignore_errors=True)
    return LighthouseDir.for_url(workspace.outputs, f"http://127.0.0.1:{port}")


def test_lighthouse_up_status_and_down_manage_a_detached_server(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir
) -> None:
    address_options = ["--host", "127.0.0.1", "--port", port]
    assert "no lighthouse is up" in workspace.launcher("lighthouse", "status", code=1)
    up = workspace.launcher("lighthouse", "up", *address_options, "--detach")
    assert f"lighthouse up at http://127.0.0.1:{port} (pid " in up
    address = lighthouse_dir.address()
    assert address is not None
    try:
        assert ": responding; serves no run yet" in workspace.launcher("lighthouse", "status")
        for mode in [], ["--detach"]:
            repeated = workspace.launcher("lighthouse", "up", *address_options, *mode)
            assert f"(pid {address.pid}); it was already running" in repeated
        assert "with other options" in workspace.launcher("lighthouse", "up", *address_options, "--no-act", code=2)
        # A requeued lighthouse job must wait for its previous instance.
        second = workspace.with_env({"SLURM_JOB_ID": "7"}).launcher("lighthouse", "up", *address_options, code=2)
        assert "lighthouse down" not in second
        assert f"port {port} is taken by pid {address.pid} " in second
        # The supervisor and the server listen only on the requested address.
        listening = [
            connection.laddr.ip
            for process in (psutil.Process(address.pid), *psutil.Process(address.pid).children())
            for connection in process.net_connections("tcp")
            if connection.status == psutil.CONN_LISTEN
        ]
        assert listening == ["127.0.0.1"] * 2
    finally:
        assert "lighthouse down" in workspace.launcher("lighthouse", "down", *address_options)
    assert connection_problem(address.url)
    assert not is_supervisor_alive(address)
    assert "no lighthouse is up" in workspace.launcher("lighthouse", "down", *address_options)


def test_one_of_two_concurrent_lighthouses_wins_port_and_exits_when_a_newer_one_is_registered(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir
) -> None:
    both = [subprocess.Popen([*LIGHTHOUSE_UP, "--port", port], cwd=workspace.root, env=workspace.env) for _ in range(2)]
    eventually(lambda: any(p.poll() is not None for p in both), 30, "one lighthouse exits")
    (loser,) = [process for process in both if process.poll() is not None]
    (winner,) = [process for process in both if process is not loser]
    assert loser.returncode in (0, 2), "0 if the winner already responds, and 2 if it has only bound the port"
    # The winner binds the port before it publishes its address.
    eventually(lighthouse_dir.address, 20, "the other lighthouse publishes its address")
    address = lighthouse_dir.address()
    assert address is not None
    assert address.pid == winner.pid
    # The winner exits when a lighthouse with the same name is started elsewhere.
    lighthouse_dir.withdraw(lighthouse_dir.publish(address))
    assert winner.wait(15) == 0


def test_lighthouse_server_exits_with_killed_supervisor_and_down_cleans_up(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir
) -> None:
    address_options = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *address_options, "--detach")
    address = lighthouse_dir.address()
    assert address is not None
    (server,) = psutil.Process(address.pid).children()
    os.kill(address.pid, signal.SIGKILL)
    eventually(lambda: not server.is_running(), 20, "the server exits")
    assert "cleaned up" in workspace.launcher("lighthouse", "down", *address_options)
    assert lighthouse_dir.address() is None


class QuorumClient:
    """A replica group without a trainer: a torchft manager that requests a quorum five times a second."""

    def __init__(self, number: int, folder: LighthouseDir) -> None:
        native = load_native_module()
        self.quorums: list[tuple[int, int]] = []
        """The ID and size of each quorum."""
        self.connect_delay = 0.0
        """Seconds to wait before each connection to the lighthouse."""
        self._folder, self._is_stopped = folder, False
        relay = Relay(self._connect)
        self._manager = native.ManagerServer(
            replica_id=f"t_{number}:u{number}", lighthouse_addr=f"http://127.0.0.1:{relay.port}",
            hostname="127.0.0.1", bind="127.0.0.1:0", store_addr="", world_size=1,
            heartbeat_interval=datetime.timedelta(seconds=0.1), connect_timeout=TIMEOUT, quorum_retries=600,
        )  # fmt: skip
        self._client = native.ManagerClient(self._manager.address(), connect_timeout=TIMEOUT)
        threading.Thread(target=self._train, daemon=True).start()

    def _connect(self) -> socket.socket | None:
        time.sleep(self.connect_delay)
        return self._folder.connect("http://127.0.0.1:1")

    @property
    def quorum_size(self) -> int:
        """The number of groups in the latest quorum."""
        return self.quorums[-1][1] if self.quorums else 0

    def stop(self) -> None:
        self._is_stopped = True
        self._manager.shutdown()

    def _train(self) -> None:
        step = 0
        while not self._is_stopped:
            try:
                quorum: Any = self._client._quorum(
                    group_rank=0, step=step, checkpoint_metadata="", shrink_only=False,
                    timeout=TIMEOUT, commit_failures=0, reconfigure_handle="", init_sync=False,
                )  # fmt: skip
            except (TimeoutError, RuntimeError):
                if self._is_stopped:
                    return
                raise
            self.quorums.append((quorum.quorum_id, quorum.replica_world_size))
            step = max(step, quorum.max_step) + 1
            time.sleep(0.2)


def lighthouse_events(folder: LighthouseDir) -> list[tuple[str, int]]:
    """Return the kind and member count of each server start and quorum change."""
    return [
        (event.kind, len(event.get("members", ())))
        for path in sorted(folder.path.glob("lighthouse.*"))
        for event in read_events(path.read_bytes())
        if event.kind in ("listening", "membership")
    ]


def test_all_groups_rejoin_one_quorum_after_lighthouse_server_restart(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir
) -> None:
    """The new quorum IDs must exceed the old ones, and no group may train ahead of the others."""
    address_options = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *address_options, "--detach")
    groups: list[QuorumClient] = []
    try:
        groups += [QuorumClient(number, lighthouse_dir) for number in range(3)]
        eventually(lambda: all(g.quorums and g.quorums[-1][1] == 3 for g in groups), 20, "all groups join the quorum")
        eventually(lambda: (lighthouse_dir.load_quorum().members or [""])[-1] == "t_2:u2", 20, "the quorum is stored")
        last_quorum_id = groups[0].quorums[-1][0]
        # One group reconnects late, as if it were still trying to reach a lighthouse on a lost node.
        groups[2].connect_delay = 2.0
        address = lighthouse_dir.address()
        assert address is not None
        (server,) = psutil.Process(address.pid).children()
        quorum_counts = [len(group.quorums) for group in groups]
        server.kill()
        eventually(
            lambda: all(len(g.quorums) > b + 3 for g, b in zip(groups, quorum_counts, strict=True)),
            20,
            "all groups get new quorums",
        )
        for group in groups:
            new_quorums = [quorum for quorum in group.quorums if quorum[0] > last_quorum_id]
            assert new_quorums
            assert {size for _, size in new_quorums} == {3}
            assert new_quorums[0][0] > last_quorum_id + 50, "a manager stalls if a quorum ID is reused"
        assert "restarting it" in lighthouse_dir.supervisor_log.read_text()
        # The supervisor records the server's output with a delay.
        expected_events = [("membership", 3), ("listening", 0), ("membership", 3)]
        eventually(lambda: lighthouse_events(lighthouse_dir)[-3:] == expected_events, 20, "the events are recorded")
        assert lighthouse_events(lighthouse_dir)[0] == ("listening", 0)
    finally:
        for group in groups:
            group.stop()
        workspace.launcher("lighthouse", "down", *address_options)


def claim_lighthouse(folder: LighthouseDir, array_job_id: int) -> None:
    """Create a run, and claim the lighthouse for it."""
    run = Outputs(folder.path.parent.parent.parent).run_for_array(array_job_id)
    run.create(Manifest(run=run.name, array_job_id=array_job_id, group_size=2, ranks_per_group=1, config=""))
    folder._create_record("claim", array_job_id, {"run": array_job_id, "method": "hsdp"})


@pytest.mark.parametrize("is_claimed", [False, True])
def test_lighthouse_rejects_client_without_secret(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir, is_claimed: bool
) -> None:
    """This also applies to clients on the same host, and while the lighthouse serves no run."""
    address_options = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *address_options, "--detach")
    groups: list[QuorumClient] = []
    try:
        if is_claimed:
            claim_lighthouse(lighthouse_dir, 1)
        authenticated = QuorumClient(0, lighthouse_dir)
        groups.append(authenticated)
        eventually(lambda: authenticated.quorums, 20, "the client with the secret gets a quorum")

        with pytest.raises((RuntimeError, TimeoutError)):
            load_native_module().LighthouseClient(f"http://127.0.0.1:{port}", TIMEOUT).heartbeat("t_1:u1", TIMEOUT)
        request = urllib.request.Request(f"http://127.0.0.1:{port}/replica/t_0:u0/kill", method="POST")
        with pytest.raises((http.client.RemoteDisconnected, ConnectionError)):
            urllib.request.urlopen(request, timeout=10)
        count = len(authenticated.quorums)
        eventually(lambda: len(authenticated.quorums) > count + 3, 20, "the authenticated client gets new quorums")
        eventually(lambda: "127.0.0.1 was rejected" in lighthouse_dir.supervisor_log.read_text(), 20, "it is logged")

        address = lighthouse_dir.address()
        assert address is not None
        children = psutil.Process(address.pid).children()
        (server,) = [child for child in children if "launcher.lighthouse.server" in child.cmdline()]
        (server_endpoint,) = [each.laddr for each in server.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
        for source in ("127.0.0.1", "127.0.0.3"):
            with pytest.raises(TimeoutError):
                socket.create_connection(server_endpoint, 0.5, source_address=(source, 0))
    finally:
        for group in groups:
            group.stop()
        workspace.launcher("lighthouse", "down", *address_options)


def test_hosted_lighthouse_stops_on_down_and_an_outdated_takeover_fails(lighthouse_dir: LighthouseDir) -> None:
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):  # The supervisor is detached.
        address = start_hosted(lighthouse_dir, "127.0.0.1", 2500, replaces=0)
    try:
        assert lighthouse_dir.is_hosted()
        assert lighthouse_dir.options() == "--heartbeat-timeout-ms 2500 --act"
        with pytest.raises(KitError, match="restarted or stopped in the meantime"):
            start_hosted(lighthouse_dir, "127.0.0.1", 2500, replaces=0)
        assert lighthouse_dir.address() == address
    finally:
        stop_lighthouse(lighthouse_dir)
    eventually(lambda: not is_supervisor_alive(address), 30, "the supervisor exits")
    assert lighthouse_dir.takeover_terms() is None


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # The supervisor is detached.
def test_lighthouse_that_takes_over_continues_the_saved_quorum(lighthouse_dir: LighthouseDir) -> None:
    lighthouse_dir.path.mkdir(parents=True)
    lighthouse_dir.save_quorum(1, None, Quorum(40, ("t_0:u0", "t_1:u1", "t_2:u2")))
    address = start_hosted(lighthouse_dir, "127.0.0.1", 5000, replaces=0)
    groups: list[QuorumClient] = []
    try:
        relay_url = f"http://127.0.0.1:{Relay(lambda: lighthouse_dir.connect(address.url)).port}"
        eventually(lambda: query_group_count(relay_url) >= 3, 10, "the members count as alive before they reconnect")
        groups += [QuorumClient(number, lighthouse_dir) for number in range(3)]
        quorum_id, size = eventually(lambda: groups[0].quorums, 30, "a quorum forms")[0]
        assert quorum_id > 40, "a manager stalls if a quorum ID is reused"
        assert size == 3
    finally:
        for group in groups:
            group.stop()
        terminate_supervisor(address)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_cancelling_the_task_that_hosts_the_lighthouse_allows_another_takeover(
    lighthouse_dir: LighthouseDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scontrol = tmp_path / "scontrol"
    scontrol.write_text("#!/bin/sh\necho JobId=7 JobState=CANCELLED Reason=None Restarts=0\n")
    scontrol.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    terminate_supervisor(start_hosted(lighthouse_dir, "127.0.0.1", 2500, replaces=0))
    assert lighthouse_dir.address() is None
    assert lighthouse_dir.takeover_terms() is not None


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_stops_foreground_lighthouse_and_only_ctrl_c_forbids_a_takeover(
    workspace: Workspace, port: str, lighthouse_dir: LighthouseDir, stop_signal: int
) -> None:
    process = subprocess.Popen(
        [*LIGHTHOUSE_UP, "--port", port], cwd=workspace.root, env=workspace.env, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert "lighthouse up at" in process.stdout.readline()
    process.send_signal(stop_signal)
    out, _ = process.communicate(timeout=15)
    assert (process.returncode, out) == (0, "lighthouse down\n")
    assert (lighthouse_dir.takeover_terms() is None) == (stop_signal == signal.SIGINT)
