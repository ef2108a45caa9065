"""Check the invariants in `launcher/replica_group/lighthouse_outage.py` on seeded histories with overlapping faults.

The launchers' links, their outage handlers, the registry and `lighthouse down` are real. The network, the supervisors,
the guardians' heartbeats and the clock are simulated, and the registry's records are kept in memory.
"""

from __future__ import annotations

import getpass
import math
import random
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from greenlet import getcurrent

from launcher.common.errors import KitError, QueryError
from launcher.config.settings import Settings
from launcher.lighthouse import process
from launcher.lighthouse.registry import Address, Election, LighthouseDir, TakeoverTerms
from launcher.node.task_context import TaskContext
from launcher.replica_group import lighthouse_link, lighthouse_outage
from launcher.replica_group.lighthouse_link import POLL_INTERVAL_SECONDS, LighthouseLink
from launcher.replica_group.lighthouse_outage import RETRY_BACKOFF_SECONDS, TAKEOVER_SECONDS
from launcher.run.directory import RunDir
from tests.simulation.protocol.clock import Clock
from tests.support.runs import MANIFEST

NODES = ("w0", "w1", "w2")
SEEDS = 60
#: A decision may rest on observations of this age: a Slurm query and a probe that times out.
DECISION_SECONDS = 6.0


@dataclass(eq=False)
class Connection:
    generation: int
    is_open: bool = True

    def close(self, how: int = 0) -> None:
        self.is_open = False

    shutdown = close


@dataclass
class Server:
    """A supervisor with its guardian."""

    host: str
    generation: int
    heartbeat_at: float
    is_alive: bool = True
    has_disk: bool = True
    unhealthy_at: float = -math.inf


@dataclass
class Launcher:
    link: LighthouseLink
    threads: list = field(default_factory=list)
    connection: Connection | None = None


class World(LighthouseDir):
    """A lighthouse directory, with the machines that use it."""

    def __init__(self, run: RunDir, monkeypatch: pytest.MonkeyPatch, seed: int = 0) -> None:
        super().__init__(run.path)
        self.run, self.random, self.clock = run, random.Random(seed), Clock()
        self.records: dict[str, dict[int, Any]] = defaultdict(dict, claim={1: {"run": run.array_job_id}})
        self.servers: dict[int, Server] = {}
        self.launchers: dict[str, Launcher] = {}
        self.cut_off: set[str] = set()
        self.is_slurm_up, self.is_stopped = True, False
        self.winner_fates: list[str] = []
        self.elected_at: dict[int, float] = {}
        self.counts = Counter[str]()
        self.alerts: list[str] = []

        monkeypatch.setattr(LighthouseDir, "for_run", lambda *_: self)
        monkeypatch.setattr("shutil.which", str)
        monkeypatch.setattr(lighthouse_link, "time", self.clock)
        monkeypatch.setattr(process, "is_supervisor_alive", lambda address: self.servers[address.pid].is_alive)
        monkeypatch.setattr(process, "terminate_supervisor", self.terminate)
        markers = set[Path]()
        replacements = {
            "time": self.clock,
            "start_hosted": self.start_hosted,
            "terminate_supervisor": self.terminate,
            "is_guardian_running": self.is_guardian_running,
            "create_once": lambda path, text: markers.add(path) is None,
            "exists_in_listing": lambda path: path in markers or self.has_no_slurm_marker(path),
        }
        for name, replacement in replacements.items():
            monkeypatch.setattr(lighthouse_outage, name, replacement)

        self.lighthouse_up()
        self.start_launchers()
        self.tick()
        self.clock.run(5)

    # -- What the code under test calls ------------------------------------------------------

    def _read_latest(self, kind: str) -> tuple[int, dict[str, Any]]:
        number = max(self.records[kind], default=0)
        return number, self.records[kind].get(number, {})

    def _create_record(self, kind: str, number: int, content: Mapping[str, Any]) -> bool:
        return self.records[kind].setdefault(number, content) is content

    def connect(self, fallback_url: str) -> Connection | None:
        if self.address() is None:
            return None
        if self.reaches(getcurrent().node, self.latest_generation()):
            return Connection(self.latest_generation())
        self.clock.sleep(3)
        return None

    def win_election(self, election: Election, node: str) -> bool:
        if not super().win_election(election, node):
            self.counts["lost election"] += 1
            return False
        now, server = self.clock.now, self.servers.get(election.generation)
        is_current = server is not None and server.is_alive and server.generation == self.latest_generation()
        assert not is_current or now - server.unhealthy_at <= DECISION_SECONDS, "invariant 1"
        assert now - self.elected_at.get(election.generation, 0) >= TAKEOVER_SECONDS, "invariant 3"
        self.elected_at[election.generation] = now
        return True

    def start_hosted(self, folder: LighthouseDir, host: str, heartbeat_ms: int, replaces: int) -> Address:
        fate = self.winner_fates.pop() if self.winner_fates else "starts"
        self.counts[f"winner {fate}"] += 1
        if fate == "dies":
            self.clock.after(0.5, partial(self.power_off, host))
        self.clock.sleep(100 if fate == "freezes" else self.random.uniform(1, 10))
        if fate == "fails":
            raise KitError("no free port")
        is_outdated = self.is_stopped or self.latest_generation() != replaces
        self.counts["outdated winner"] += is_outdated
        address = self.start_server(host, replaces)
        assert not is_outdated, "invariant 2"
        return address

    def terminate(self, address: Address) -> None:
        server = self.servers[address.pid]
        if server.is_alive and server.has_disk:
            self.withdraw(server.generation)
        server.is_alive = False

    def is_guardian_running(self, run: RunDir, timeout: float, host: str = "") -> bool:
        return any(host in ("", s.host) and self.clock.now - s.heartbeat_at < timeout for s in self.servers.values())

    def has_no_slurm_marker(self, path: Path) -> bool:
        return path.suffix == ".no-slurm" and not self.reaches_slurm(path.name.split(".")[2])

    def allocated_nodes(self, node: str) -> list[str]:
        if not self.reaches_slurm(node):
            self.clock.sleep(20)
            raise QueryError("squeue timed out")
        return [node]

    # -- Machines ----------------------------------------------------------------------------

    def reaches_slurm(self, host: str) -> bool:
        return self.is_slurm_up and host not in self.cut_off

    def reaches(self, node: str, generation: int) -> bool:
        server = self.servers[generation]
        return server.is_alive and (node == server.host or not {node, server.host} & self.cut_off)

    def start_server(self, host: str, replaces: int | None = None) -> Address:
        address = Address(url="", host=host, pid=self.latest_generation() + 1, identity="", user=getpass.getuser())
        terms = TakeoverTerms(user=address.user, heartbeat_ms=1500, is_hosted=replaces is not None)
        generation = self.publish(address, "name", "", terms, replaces)
        self.servers[generation] = Server(host, generation, self.clock.now)
        return address

    def tick(self) -> None:
        for server in self.servers.values():
            if server.is_alive and server.has_disk:
                server.heartbeat_at = self.clock.now
                server.is_alive = server.generation == self.latest_generation()
            if not (server.has_disk and self.reaches_slurm(server.host)):
                server.unhealthy_at = self.clock.now
        self.clock.after(1, self.tick)

    def start_launchers(self) -> None:
        for node in (node for node in NODES if node not in self.launchers):
            context = TaskContext(Settings(node_address=node), self.run, MANIFEST, 0, (node,), node, self)
            launcher = Launcher(LighthouseLink(context, lambda run, message: self.alerts.append(message)))
            self.launchers[node] = launcher
            for work in (self.keep_connected, self.keep_polling):
                thread = self.clock.spawn(partial(work, node, launcher))
                thread.node = node
                launcher.threads.append(thread)

    def keep_connected(self, node: str, launcher: Launcher) -> None:
        """Behave like stock torchft, which reconnects only if its connection breaks."""
        while True:
            old = launcher.connection
            if not (old and old.is_open and self.reaches(node, old.generation)):
                launcher.connection = None
                launcher.connection = launcher.link.connect()
            self.clock.sleep(3)

    def keep_polling(self, node: str, launcher: Launcher) -> None:
        while True:
            self.clock.sleep(POLL_INTERVAL_SECONDS + self.random.random() / 10)
            generation, connection = self.latest_generation(), launcher.connection
            launcher.link.poll()
            assert not (connection and connection.is_open and connection.generation < generation), "invariant 4"

    def host(self) -> str:
        return self.servers[max(self.servers)].host

    def is_united(self) -> bool:
        """Return True if all launchers with a network are connected to the latest lighthouse."""
        latest = self.latest_generation()
        return all(
            each.connection and each.connection.generation == latest and self.reaches(node, latest)
            for node, each in self.launchers.items()
            if node not in self.cut_off
        )

    # -- Faults and commands -----------------------------------------------------------------

    def power_off(self, host: str) -> None:
        for server in self.servers.values():
            server.is_alive &= server.host != host
        if launcher := self.launchers.pop(host, None):
            for thread in launcher.threads:
                self.clock.kill(thread)

    def shut_down(self, host: str) -> None:
        if host in self.launchers:
            self.launchers[host].link.close()
        elif (address := self.address()) and address.host == host:
            self.terminate(address)
        self.power_off(host)

    def lose_disk(self) -> None:
        self.servers[max(self.servers)].has_disk = False

    def lighthouse_up(self) -> None:
        self.is_stopped = False
        self.start_server("login")

    def lighthouse_down(self) -> None:
        self.is_stopped = True
        process.stop_lighthouse(self)

    def inject_random_fault(self) -> None:
        victim = self.random.choice([self.host(), self.host(), self.random.choice(NODES)])
        self.winner_fates = [self.random.choice(["starts", "starts", "dies", "freezes", "fails"])]
        self.is_slurm_up = self.random.random() > 0.15
        faults = [partial(fault, victim) for fault in (self.power_off, self.shut_down, self.cut_off.add)]
        others = [self.cut_off.clear, self.start_launchers, self.lose_disk, self.lighthouse_up, self.lighthouse_down]
        self.random.choice(2 * faults + others)()


@pytest.fixture
def world(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> World:
    return World(run, monkeypatch)


@pytest.mark.parametrize("seeds", [SEEDS, pytest.param(2000, marks=[pytest.mark.release, pytest.mark.timeout(900)])])
def test_random_histories_keep_the_invariants(run: RunDir, seeds: int) -> None:
    counts = Counter[str]()
    for seed in range(seeds):
        print(f"seed {seed}")
        with pytest.MonkeyPatch.context() as monkeypatch:
            world = World(run, monkeypatch, seed)
            for _ in range(8):
                world.inject_random_fault()
                world.clock.run(world.random.choice([1, 6, 55, 120]))

            world.is_slurm_up, world.winner_fates = True, []
            world.cut_off &= {world.random.choice(["login", *NODES])}  # One machine may stay cut off.
            world.start_launchers()
            assert world.is_stopped or world.clock.run(RETRY_BACKOFF_SECONDS + 180, world.is_united), "invariant 5"
            counts += world.counts
            for node in NODES:
                world.power_off(node)
    assert {"winner dies", "winner fails", "winner freezes", "outdated winner", "lost election"} <= set(counts)


@pytest.mark.parametrize("is_slurm_up", [True, False])
def test_power_loss_leads_to_one_takeover_and_one_alert(world: World, is_slurm_up: bool) -> None:
    world.is_slurm_up = is_slurm_up  # slurmctld may run on the login node.
    world.power_off("login")
    assert world.clock.run(75, world.is_united)
    world.clock.run(200)
    assert (world.latest_election().number, len(world.alerts)) == (1, 1)


@pytest.mark.parametrize("is_slurm_up", [True, False])
def test_cut_off_group_does_not_take_over(world: World, is_slurm_up: bool) -> None:
    world.is_slurm_up = is_slurm_up
    world.cut_off.add("w0")
    world.clock.run(1000)
    assert (world.latest_election().number, world.alerts) == (0, [])


def test_cut_off_winner_loses_the_lighthouse_to_a_connected_group(world: World) -> None:
    world.cut_off.add("w0")
    world.clock.run(100)
    world.power_off("login")
    assert world.clock.run(60, lambda: world.host() == "w0")
    assert world.clock.run(75, world.is_united)
    world.clock.run(500)
    assert world.latest_election().number == 2


def test_winner_remains_the_host_after_its_lighthouse_exits_until_another_one_starts(world: World) -> None:
    """The host completes the guardian's work when its task ends."""
    world.power_off("login")
    assert world.clock.run(135, world.is_united)
    world.terminate(world.address())
    assert [node for node, launcher in world.launchers.items() if launcher.link.is_host()] == [world.host()]
    world.terminate(world.start_server("login"))
    assert not any(launcher.link.is_host() for launcher in world.launchers.values())


def test_another_group_takes_over_if_the_winner_dies(world: World) -> None:
    world.winner_fates = ["dies"]
    world.power_off("login")
    assert world.clock.run(135, world.is_united)
    assert (world.latest_election().number, len(world.launchers)) == (2, 2)


def test_reboot_and_handover_do_not_wait_for_the_timeout(world: World) -> None:
    for _ in range(2):
        world.shut_down(world.host())
        assert world.clock.run(20, world.is_united)
    assert len(world.alerts) == 1


@pytest.mark.parametrize("obstacle", ["start fails", "no Slurm commands", "other user", "other run"])
def test_alert_remains_where_takeover_cannot_work(world: World, monkeypatch: pytest.MonkeyPatch, obstacle: str) -> None:
    match obstacle:
        case "start fails":
            world.winner_fates = ["fails"] * len(NODES)
        case "no Slurm commands":
            monkeypatch.setattr("shutil.which", lambda name: None)
        case "other user":
            monkeypatch.setattr("getpass.getuser", lambda: "someone-else")
        case "other run":
            world.records["claim"][2] = {"run": 51}
    world.power_off("login")
    assert world.clock.run(80, lambda: world.alerts)
    world.clock.run(300)
    (alert,) = world.alerts
    assert "no guardian is running" in alert
    assert world.latest_generation() == 1
