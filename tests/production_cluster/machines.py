"""Simulated machines that share only a file system and a network switch.

Each machine has its own host name, network, process IDs, mounts, /tmp and /dev/shm. The host gets one directory and,
with cgroup v1, one cgroup per controller. It gets no mount, network interface or user.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path

import psutil

from tests.support.paths import REPOSITORY

HERE = Path(__file__).parent
#: The machine that runs slurmctld. It is also the network switch.
CONTROLLER = "ctl"
#: Exists only inside the machines' network namespaces.
SUBNET = "10.77.0"
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8", "TZ": "UTC"}
CGROUP_ROOT = Path("/sys/fs/cgroup")
#: The cgroup v1 controllers that Slurm's cgroup plugins require.
CGROUP_CONTROLLERS = {"cpuacct", "cpuset", "devices", "freezer", "memory"}
BOOT_SECONDS = 120
#: Moves the shell into the cgroups listed before ``--``, then executes the remaining arguments.
JOIN_CGROUPS = 'while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs"; shift; done; shift; exec "$@"'


def own_cgroups() -> dict[str, Path]:
    """Return this process's cgroup v1 directories by hierarchy, or nothing if a required controller is unavailable."""
    cgroups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, hierarchy, path = line.split(":", 2)
        if CGROUP_CONTROLLERS.intersection(hierarchy.split(",")):
            cgroups[hierarchy] = CGROUP_ROOT / hierarchy / path.lstrip("/")
    is_complete = CGROUP_CONTROLLERS.issubset(",".join(cgroups).split(","))
    return cgroups if is_complete and all(os.access(path / "tasks", os.W_OK) for path in cgroups.values()) else {}


def python_paths() -> list[str]:
    """Return the paths that the machines need in order to run this Python, even on another root file system."""
    if sys.base_prefix != "/usr":
        return [sys.base_prefix, sys.prefix]
    # The virtual environment may link to /usr/bin/python3, which is a different version on another root file system.
    programs = {os.path.realpath(sys.executable), "/usr/bin/python3"}
    same_python = sorted(path for path in programs if os.path.exists(path) and os.path.samefile(path, sys.executable))
    return [*same_python, sysconfig.get_path("stdlib"), sys.prefix]


class Machines:
    """A set of machines whose state is in ``directory``. `close` removes that directory."""

    def __init__(self, directory: Path, names: Sequence[str], root: Path) -> None:
        self.directory = directory
        self.addresses = {name: f"{SUBNET}.{number}" for number, name in enumerate([CONTROLLER, *names], 1)}
        # Nested in the caller's cgroups, so that the caller's resource limits still apply.
        self.cgroups = {hierarchy: path / directory.name for hierarchy, path in own_cgroups().items()}
        self._root = root
        self._running: dict[str, tuple[subprocess.Popen[bytes], int]] = {}
        """The `unshare` process of each running machine, and the host pid of the machine's process 1."""
        self._cleaner = subprocess.Popen(
            [HERE / "cleanup.sh", directory, *self.cgroups.values()], stdin=subprocess.PIPE, start_new_session=True
        )

    def close(self) -> None:
        """Kill every process on the machines, and remove the cgroups and the directory."""
        processes = [*(process for process, _ in self._running.values()), self._cleaner]
        self._running.clear()
        for process in processes:
            process.stdin.close()
        for process in processes:
            process.wait(90)
        assert self._cleaner.returncode == 0, f"could not remove {self.directory} or its cgroups"

    def power_on(self, name: str) -> None:
        assert name not in self._running, f"{name} is already running"
        for cgroup in self.cgroups.values():
            make_cgroup(cgroup)
            make_cgroup(cgroup / name)

        unshare = ["unshare", "--mount", "--uts", "--ipc", "--net", "--cgroup", "--pid", "--fork", "--kill-child"]
        boot = [HERE / "boot.sh", name, self.directory, self._root, REPOSITORY, " ".join(self.cgroups), *python_paths()]
        log = self.directory / "log" / f"{name}.boot.out"
        with log.open("ab") as errors:
            process = subprocess.Popen(
                self._in_cgroups(name, [*unshare, *boot]),
                env=ENVIRONMENT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
            )
        with process.stdout as output:
            pid = output.readline() if select.select([output], [], [], BOOT_SECONDS)[0] else b""
        if not pid:
            with process:
                process.kill()
            raise AssertionError(f"{name} did not boot: {log.read_text()}")
        self._running[name] = (process, int(pid))
        self._connect(name)

    def power_off(self, name: str) -> None:
        """Stop a machine silently: its peers receive no FIN or RST."""
        self.set_link(name, "down")
        process, _ = self._running.pop(name)
        process.stdin.close()
        process.wait(60)

    def set_link(self, name: str, state: str) -> None:
        """Connect (``up``) or disconnect (``down``) a machine. The machine's own interface stays up."""
        assert name != CONTROLLER, "the controller is the switch; stop slurmctld instead"
        self._on_switch(f"ip link set dev {name} {'master eth0' if state == 'up' else 'nomaster'}")

    def processes(self, name: str) -> list[psutil.Process]:
        """Return the processes on a machine, with their host pids."""
        namespace = os.readlink(f"/proc/{self._pid(name)}/ns/pid")
        processes = []
        psutil.process_iter.cache_clear()  # psutil refuses to signal a process that has the pid of a cached one.
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{process.pid}/ns/pid") == namespace:
                    processes.append(process)
        return processes

    def command(self, name: str, argv: Sequence[str]) -> list[str]:
        """Return the host command that runs ``argv`` as root on a machine."""
        namespaces = ["--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"]
        return self._in_cgroups(name, ["nsenter", f"--target={self._pid(name)}", *namespaces, *argv])

    def run(self, name: str, argv: Sequence[str], timeout: float) -> tuple[int, str]:
        """Run ``argv`` as root on a machine, and return its exit code and its combined stdout and stderr."""
        # A background process that inherits a pipe would keep it open, so the output goes to a file.
        with tempfile.TemporaryFile("a+", errors="replace") as output:
            process = subprocess.Popen(
                self.command(name, argv),
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(timeout)
            finally:
                if timed_out := process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
            output.seek(0)
            text = output.read()
        assert not timed_out, f"`{argv[-1]}` on {name} timed out after {timeout} s:\n{text}"
        return process.returncode, text

    def _pid(self, name: str) -> int:
        assert name in self._running, f"{name} is not running; the running machines are {', '.join(self._running)}"
        return self._running[name][1]

    def _in_cgroups(self, name: str, argv: Sequence[str | Path]) -> list[str]:
        cgroups = [cgroup / name for cgroup in self.cgroups.values()]
        return ["sh", "-ec", JOIN_CGROUPS, "sh", *map(str, [*cgroups, "--", *argv])]

    def _connect(self, name: str) -> None:
        if name == CONTROLLER:
            self._on_switch("ip link add eth0 type bridge")
        else:
            self._on_switch(
                f"ip link delete dev {name} 2>/dev/null || true\n"
                f"ip link add name {name} type veth peer name eth0 netns {self._pid(name)}\n"
                f"ip link set dev {name} master eth0 up"
            )
        # A fixed MAC address keeps the peers' ARP entries valid across a reboot.
        address = self.addresses[name]
        mac = f"02:77:00:00:00:{int(address.rpartition('.')[2]):02x}"
        self._in_network(name, f"ip link set dev eth0 address {mac} up; ip address add {address}/24 dev eth0")

    def _on_switch(self, script: str) -> None:
        self._in_network(CONTROLLER, script)

    def _in_network(self, name: str, script: str) -> None:
        argv = ["nsenter", f"--target={self._pid(name)}", "--net", "sh", "-ec", script]
        subprocess.run(argv, env=ENVIRONMENT, check=True, timeout=60)


def make_cgroup(path: Path) -> None:
    if path.exists():
        return
    path.mkdir()
    for name in ("cpuset.cpus", "cpuset.mems"):  # A new cpuset is empty, and accepts no process.
        if (path / name).exists():
            (path / name).write_text((path.parent / name).read_text())
