"""The real lighthouse under its supervisor, on loopback, with real managers of torchft."""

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
from collections.abc import Callable
from typing import Any

import psutil
import pytest

from launcher.common.events import read_events
from launcher.common.network import free_port, new_tcp_md5_key
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.client import connection_problem
from launcher.lighthouse.registry import is_supervisor_alive
from launcher.lighthouse.relay import Relay
from launcher.lighthouse.server import load_native_module
from launcher.run import Manifest, Outputs
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

UP = [sys.executable, "-m", "launcher", "lighthouse", "up", "--host", "127.0.0.1"]
SECONDS = datetime.timedelta(seconds=60)


@pytest.fixture
def port() -> str:
    return str(free_port())


@pytest.fixture
def folder(workspace: Workspace, port: str) -> LighthouseDir:
    shutil.rmtree(workspace.outputs.lighthouses, ignore_errors=True)  # other tests kill theirs
    return LighthouseDir.for_url(workspace.outputs, f"http://127.0.0.1:{port}")


def test_up_status_down(workspace: Workspace, port: str, folder: LighthouseDir) -> None:
    where = ["--host", "127.0.0.1", "--port", port]
    assert "no lighthouse is up" in workspace.launcher("lighthouse", "status", code=1)
    up = workspace.launcher("lighthouse", "up", *where, "--detach")
    assert f"lighthouse up at http://127.0.0.1:{port} (pid " in up
    address = folder.address()
    assert address is not None
    try:
        assert ": responding; serves no run yet" in workspace.launcher("lighthouse", "status")
        second = workspace.launcher("lighthouse", "up", *where, code=2)
        assert f"port {port} is taken by pid {address.pid} " in second
        # It listens where it was told to, and nowhere else.
        listening = [
            connection.laddr.ip
            for process in (psutil.Process(address.pid), *psutil.Process(address.pid).children())
            for connection in process.net_connections("tcp")
            if connection.status == psutil.CONN_LISTEN
        ]
        assert listening == ["127.0.0.1"] * 2
    finally:
        assert "lighthouse down" in workspace.launcher("lighthouse", "down", *where)
    assert connection_problem(address.url)
    assert not is_supervisor_alive(address)
    assert "no lighthouse is up" in workspace.launcher("lighthouse", "down", *where)


def test_of_two_at_once_one_is_left(workspace: Workspace, port: str, folder: LighthouseDir) -> None:
    both = [subprocess.Popen([*UP, "--port", port], cwd=workspace.root, env=workspace.env) for _ in range(2)]
    eventually(lambda: any(p.poll() is not None for p in both), 30, "one of the two gives up")
    (loser,) = [process for process in both if process.poll() is not None]
    (winner,) = [process for process in both if process is not loser]
    assert loser.returncode == 2
    # It has the port first, and is published then.
    eventually(folder.address, 20, "the other one is published")
    address = folder.address()
    assert address is not None
    assert address.pid == winner.pid
    # One of the same name that was started elsewhere takes its place.
    folder.withdraw(folder.publish(address))
    assert winner.wait(15) == 0


def test_it_ends_with_a_killed_supervisor_and_down_cleans_up(
    workspace: Workspace, port: str, folder: LighthouseDir
) -> None:
    where = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *where, "--detach")
    address = folder.address()
    assert address is not None
    (server,) = psutil.Process(address.pid).children()
    os.kill(address.pid, signal.SIGKILL)
    eventually(lambda: not server.is_running(), 20, "the server ends, too")
    assert "cleaned up" in workspace.launcher("lighthouse", "down", *where)
    assert folder.address() is None


class Group:
    """A replica group as the lighthouse knows it: torchft's manager, which asks for a quorum now and then."""

    def __init__(
        self, number: int, folder: LighthouseDir, connect: Callable[[], socket.socket | None] | None = None
    ) -> None:
        """``connect``: how it reaches the lighthouse. Default: as the replica groups of this kit."""
        native = load_native_module()
        self.quorums: list[tuple[int, int]] = []
        """Id and size of each."""
        self.late = 0.0
        """Seconds that it needs to find a lighthouse."""
        self._folder, self._ended = folder, False
        relay = Relay(connect or self._connect)
        self._manager = native.ManagerServer(
            replica_id=f"t_{number}:u{number}", lighthouse_addr=f"http://127.0.0.1:{relay.port}",
            hostname="127.0.0.1", bind="127.0.0.1:0", store_addr="", world_size=1,
            heartbeat_interval=datetime.timedelta(seconds=0.1), connect_timeout=SECONDS, quorum_retries=600,
        )  # fmt: skip
        self._client = native.ManagerClient(self._manager.address(), connect_timeout=SECONDS)
        threading.Thread(target=self._train, daemon=True).start()

    def _connect(self) -> socket.socket | None:
        time.sleep(self.late)
        return self._folder.connect("http://127.0.0.1:1")

    @property
    def size(self) -> int:
        """Groups in its newest quorum."""
        return self.quorums[-1][1] if self.quorums else 0

    def end(self) -> None:
        self._ended = True
        self._manager.shutdown()

    def _train(self) -> None:
        step = 0
        while not self._ended:
            try:
                quorum: Any = self._client._quorum(
                    group_rank=0, step=step, checkpoint_metadata="", shrink_only=False,
                    timeout=SECONDS, commit_failures=0, reconfigure_handle="", init_sync=False,
                )  # fmt: skip
            except (TimeoutError, RuntimeError):
                if self._ended:
                    return
                raise
            self.quorums.append((quorum.quorum_id, quorum.replica_world_size))
            step = max(step, quorum.max_step) + 1
            time.sleep(0.2)


def told(folder: LighthouseDir) -> list[tuple[str, int]]:
    """Starts of the server and changes of the quorum, with the number of its groups."""
    return [
        (event.kind, len(event.get("members", ())))
        for path in sorted(folder.path.glob("lighthouse.*"))
        for event in read_events(path.read_bytes())
        if event.kind in ("listening", "membership")
    ]


def test_after_a_restart_all_groups_go_on_together(workspace: Workspace, port: str, folder: LighthouseDir) -> None:
    """Past the quorum ids that they know, and without one that trains ahead of the others."""
    where = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *where, "--detach")
    groups: list[Group] = []
    try:
        groups += [Group(number, folder) for number in range(3)]
        eventually(lambda: all(g.quorums and g.quorums[-1][1] == 3 for g in groups), 20, "all meet")
        eventually(lambda: (folder.load_quorum().members or [""])[-1] == "t_2:u2", 20, "it is kept")
        newest = groups[0].quorums[-1][0]
        # One is late, as when it still looks for the lighthouse on a lost node.
        groups[2].late = 2.0
        address = folder.address()
        assert address is not None
        (server,) = psutil.Process(address.pid).children()
        before = [len(group.quorums) for group in groups]
        server.kill()
        eventually(lambda: all(len(g.quorums) > b + 3 for g, b in zip(groups, before, strict=True)), 20, "all go on")
        for group in groups:
            after = [quorum for quorum in group.quorums if quorum[0] > newest]
            assert after
            assert {size for _, size in after} == {3}
            assert after[0][0] > newest + 50, "a manager that gets an id again stalls"
        assert "restarting it" in folder.supervisor_log.read_text()
        # The supervisor writes what the server says a little later.
        newest_events = [("membership", 3), ("listening", 0), ("membership", 3)]
        eventually(lambda: told(folder)[-3:] == newest_events, 20, "the story is written")
        assert told(folder)[0] == ("listening", 0)
    finally:
        for group in groups:
            group.end()
        workspace.launcher("lighthouse", "down", *where)


def serve(folder: LighthouseDir, number: int, **more: Any) -> None:
    """Have a lighthouse serve a run that has just begun."""
    run = Outputs(folder.path.parent.parent.parent).run_for_array(number)
    run.create(Manifest(run=run.name, array_job_id=number, group_size=2, ranks_per_group=1, config="", **more))
    folder._create_record("claim", number, {"run": number, "method": "hsdp"})


def test_who_does_not_know_the_secret_is_kept_out_of_a_run(
    workspace: Workspace, port: str, folder: LighthouseDir
) -> None:
    """Also on this machine. But torchft's own clients, and runs of version 1.4, may use a lighthouse that serves no
    newer run."""
    where = ["--host", "127.0.0.1", "--port", port]
    workspace.launcher("lighthouse", "up", *where, "--detach")
    place = ("127.0.0.1", int(port))
    groups: list[Group] = []
    try:
        groups += [Group(0, folder), Group(1, folder, lambda: socket.create_connection(place))]
        ours, stranger = groups
        eventually(lambda: ours.size == stranger.size == 2, 20, "without a run, all meet")

        serve(folder, 1, has_secret=True)
        eventually(lambda: ours.size == 1, 20, "the stranger is sent away")
        before = len(stranger.quorums)
        request = urllib.request.Request(f"http://127.0.0.1:{port}/replica/t_0:u0/kill", method="POST")
        with pytest.raises((http.client.RemoteDisconnected, ConnectionError)):
            urllib.request.urlopen(request, timeout=10)
        count = len(ours.quorums)
        eventually(lambda: len(ours.quorums) > count + 3, 20, "its group goes on")
        assert (ours.size, len(stranger.quorums)) == (1, before)
        assert "127.0.0.1 was rejected" in folder.supervisor_log.read_text()

        address = folder.address()
        assert address is not None
        children = psutil.Process(address.pid).children()
        (server,) = [child for child in children if child.cmdline()[1].endswith("server.py")]
        (own,) = [each.laddr for each in server.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
        if new_tcp_md5_key():
            with pytest.raises(TimeoutError):
                socket.create_connection(own, 0.5)

        serve(folder, 2)
        eventually(lambda: ours.size == stranger.size == 2, 20, "a run of version 1.4 meets there")
    finally:
        for group in groups:
            group.end()
        workspace.launcher("lighthouse", "down", *where)


def test_ctrl_c_in_the_foreground(workspace: Workspace, port: str) -> None:
    process = subprocess.Popen(
        [*UP, "--port", port], cwd=workspace.root, env=workspace.env, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert "lighthouse up at" in process.stdout.readline()
    process.send_signal(signal.SIGINT)
    out, _ = process.communicate(timeout=15)
    assert (process.returncode, out) == (0, "lighthouse down\n")
