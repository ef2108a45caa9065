"""A Slurm cluster on one host that is configured like a production cluster.

- The machines are ``ctl``, ``login-0``, ``login-1`` and ``worker-N``. They share only /home and the clone.
- ``alice`` and ``bob`` are ordinary users that exist only inside the cluster.
- slurmdbd enforces the account and QOS limits in ``etc/accounts.txt``, with PrivateData and preemption by QOS.
- Slurm's cgroup plugins limit memory, cores and devices if the host has cgroup v1.
- With Slurm 24.05 or later, the cluster has Soperator's step manager and `KillWait`.
- The clone is read-only, except for ``outputs/``, which is private to the cluster and belongs to alice.

Not simulated: cgroup v2, job_container/tmpfs, a network file system, systemd and working GPUs.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

import psutil
import pytest

from launcher.run.directory import Outputs
from tests.production_cluster.machines import CONTROLLER, HERE, Machines
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

USERS = {"alice": 51001, "bob": 51002}
GROUP_ID = 51000
#: Root file system of the machines. `make test-slurm` sets CLUSTER_ROOT to one with a newer Slurm.
ROOT = Path(os.environ.get("CLUSTER_ROOT", "/"))
START_SECONDS = 180

#: A requeued job waits 11 s instead of 121 s, and the schedulers run every second.
SHORT_TIMERS = {
    "AuthInfo": "cred_expire=10",
    "KillWait": "5",
    "SlurmdTimeout": "30",
    "SchedulerParameters": "sched_min_interval=0,batch_sched_delay=0,sched_interval=1,bf_interval=1",
}
#: Settings of Soperator, which apply from the first Slurm version that has a step manager. It requires cgroups.
SOPERATOR = {"SlurmctldParameters": "enable_stepmgr", "KillWait": "180"}
STEP_MANAGER_VERSION = (24, 5)
WITHOUT_CGROUPS = {
    "ProctrackType": "proctrack/linuxproc",
    "TaskPlugin": "task/affinity",
    "JobAcctGatherType": "jobacct_gather/linux",
    "PrologFlags": "Alloc",
}
WITHOUT_ACCOUNTING = dict.fromkeys(
    [
        *("AccountingStorageType", "AccountingStorageHost", "AccountingStorageTRES", "AccountingStorageEnforce"),
        *("PriorityType", "PriorityWeightQOS", "PreemptType", "PreemptMode"),
    ]
)
START_DATABASE = """
options="--no-defaults --user=root --datadir=/run/mysqld/data --innodb-log-file-size=8M --innodb-buffer-pool-size=32M"
mariadb-install-db $options --skip-test-db --auth-root-authentication-method=socket
exec mariadbd $options --skip-networking --socket=/run/mysqld/mysqld.sock
"""
CGROUPS_OMITTED = (
    "This host has no writable cgroup v1 hierarchy, so the cluster ran without proctrack/cgroup, task/cgroup, "
    "jobacct_gather/cgroup and PrologFlags=Contain. Jobs had no memory or device limits."
)
needs_cgroups = pytest.mark.usefixtures("cgroups_v1")


def slurm_version() -> tuple[int, ...]:
    """Return the major and minor version of the machines' Slurm."""
    output = subprocess.check_output(["chroot", ROOT, "/usr/sbin/slurmctld", "-V"], text=True, timeout=60)
    return tuple(map(int, re.findall(r"\d+", output)[:2]))


def count_lines(pattern: str, *paths: Path) -> int:
    """Return the number of lines that match a regular expression. A missing file has no lines."""
    texts = (path.read_text(errors="replace") for path in paths if path.exists())
    return sum(bool(re.search(pattern, line)) for text in texts for line in text.splitlines())


class Cluster:
    """A running cluster. Tests get one from the `start_cluster` fixture."""

    def __init__(self, nodes: int) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="tft-strict-"))
        self.workers = [f"worker-{number}" for number in range(nodes)]
        self.machines = Machines(self.directory, ["login-0", "login-1", *self.workers], ROOT)
        self.home = self.directory / "home" / "alice"
        """Host path of /home/alice."""
        self.outputs = Outputs(self.directory / "outputs")
        """Host view of the clone's ``outputs/``."""
        self.logs = self.directory / "log"
        """Host directory with ``slurmctld.log``, ``worker-N.log`` and the other daemons' logs."""
        self._etc = self.directory / "etc" / "slurm"

    # -- Commands and files ----------------------------------------------------------------------

    def run(
        self, script: str, *, user: str = "alice", on: str = "login-0", code: int | None = 0, timeout: float = 120
    ) -> str:
        """Run a bash script in the clone, with the virtual environment active, and return its stripped output.

        Args:
            code: The expected exit code, or None to accept any.
        """
        login = ["setpriv", f"--reuid={user}", "--regid=team", "--init-groups", "env", f"HOME=/home/{user}"]
        shell = [f"USER={user}", f"LOGNAME={user}", "bash", "-c", f"source ~/.profile\n{script}"]
        return self._run(on, [*login, *shell], code, timeout)

    def root(self, script: str, *, on: str = CONTROLLER, code: int | None = 0, timeout: float = 120) -> str:
        """Run a bash script as root, and return its stripped output."""
        return self._run(on, ["bash", "-c", script], code, timeout)

    def _run(self, machine: str, argv: list[str], code: int | None, timeout: float) -> str:
        actual, output = self.machines.run(machine, argv, timeout)
        assert code in (None, actual), f"`{argv[-1]}` on {machine} exited with {actual}, not {code}:\n{output}"
        return output.strip()

    def put(self, name: str, text: str = "", *, user: str = "alice") -> Path:
        """Atomically write an executable file below a user's home directory, and return its host path."""
        home = self.home.with_name(user)
        path = home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_name(f".{path.name}.new")
        draft.write_text(text)
        draft.chmod(0o755)
        for owned in (draft, *(parent for parent in path.parents if home in parent.parents)):
            os.chown(owned, USERS[user], GROUP_ID)
        return draft.replace(path)

    # -- Jobs ------------------------------------------------------------------------------------

    def sbatch(self, script: str, *options: str, user: str = "alice") -> str:
        """Submit the text of a job script from the user's home directory, and return the job ID."""
        path = self.put(f"job-{secrets.token_hex(3)}.sh", script, user=user)
        return self.run(f"cd && sbatch --parsable {shlex.join(options)} {path.name}", user=user).split()[-1]

    def job(self, job: str, fields: str = "%T") -> str:
        """Return squeue's ``--format`` output for a job or task, even a finished one, with one line per task."""
        return self.root(f"squeue --noheader --array --states=all --jobs={job} --format={shlex.quote(fields)}")

    def queue(self, fields: str = "%i %T") -> list[str]:
        """Return one line for each unfinished job or task of any user."""
        return self.root(f"squeue --noheader --array --format={shlex.quote(fields)}").splitlines()

    def wait_for_state(self, job: str, states: str, seconds: float = 120) -> None:
        """Wait until the state of a job, or of all its tasks, matches the regular expression ``states``."""

        def matches() -> bool:
            return all(re.fullmatch(states, state) for state in self.job(job).split("\n"))

        eventually(matches, seconds, f"job {job} is {states}")

    # -- Faults ----------------------------------------------------------------------------------

    def set_prolog(self, script: str, node: str = "all") -> None:
        (self._etc / "hooks" / f"prolog.{node}").write_text(script)

    def set_epilog(self, script: str, node: str = "all") -> None:
        (self._etc / "hooks" / f"epilog.{node}").write_text(script)

    def power_off(self, machine: str) -> None:
        """Kill everything on a machine without notifying Slurm or the machine's TCP peers."""
        self.machines.power_off(machine)

    def power_on(self, machine: str) -> None:
        self._boot(machine)
        if machine in self.workers:
            self._start_daemon(machine, "slurmd", "exec slurmd -D")

    def cut_network(self, machine: str) -> None:
        """Drop all packets to and from a machine. The shared file system stays available."""
        self.machines.set_link(machine, "down")

    def restore_network(self, machine: str) -> None:
        self.machines.set_link(machine, "up")

    def set_submit_plugin(self, lua: str) -> None:
        """Restart the controller with a ``job_submit`` plugin whose function has the body ``lua``."""
        functions = f"function slurm_job_submit(job)\n{lua}\nreturn slurm.SUCCESS\nend\n"
        (self._etc / "job_submit.lua").write_text(f"{functions}function slurm_job_modify() return slurm.SUCCESS end\n")
        self.stop_controller()
        with (self._etc / "slurm.conf").open("a") as config:
            config.write("JobSubmitPlugins=lua\nDebugFlags=NO_CONF_HASH\n")
        self.start_controller()

    def stop_controller(self) -> None:
        self.root("scontrol shutdown slurmctld")
        eventually(lambda: not self.root("grep -sx slurmctld /proc/[0-9]*/comm", code=None), 60, "slurmctld exits")

    def start_controller(self) -> None:
        self._start_daemon(CONTROLLER, "slurmctld", "exec slurmctld -D -i")
        self._wait_for_success("sinfo")

    def processes(self, machine: str, user: str = "alice") -> list[psutil.Process]:
        """Return a user's live processes on a machine, with their host pids."""
        processes = []
        for process in self.machines.processes(machine):
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.uids().real == USERS[user] and process.status() != psutil.STATUS_ZOMBIE:
                    processes.append(process)
        return processes

    def log_out(self, machine: str = "login-0", user: str = "alice") -> None:
        """Do what systemd-logind does at the last logout with KillUserProcesses=yes and RemoveIPC=yes."""
        for stop in (psutil.Process.terminate, psutil.Process.kill):
            processes = self.processes(machine, user)
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    stop(process)
            psutil.wait_procs(processes, timeout=2)
        self.root(f"find /dev/shm -mindepth 1 -user {user} -delete", on=machine)

    def log_tails(self, lines: int = 25) -> str:
        """Return the last lines of the daemon, job and run logs."""
        patterns = ("log/*.log", "log/*.out", "home/**/*.log", "home/**/*.out", "home/**/*.err")
        patterns += ("outputs/**/*.log", "outputs/**/*.out", "outputs/**/*.err")
        tails = []
        for path in (path for pattern in patterns for path in sorted(self.directory.glob(pattern))):
            with contextlib.suppress(OSError):
                if tail := path.read_text(errors="replace").splitlines()[-lines:]:
                    tails += [f"==> {path.relative_to(self.directory)} <==", *tail]
        return "\n".join(tails)

    # -- Startup ---------------------------------------------------------------------------------

    def start(self, settings: Mapping[str, object], *, short_timers: bool, accounting: bool, memory_mb: int) -> None:
        """Configure and boot the cluster, and wait until all nodes are idle. See the `start_cluster` fixture."""
        for name in ("etc/slurm/hooks", "log", "mnt", "state/ctld", "outputs/torchft/.slurm"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)
        self._create_users()
        self._configure_slurm(
            {
                **(SHORT_TIMERS if short_timers else {}),
                **(SOPERATOR if self.machines.cgroups and slurm_version() >= STEP_MANAGER_VERSION else {}),
                **({} if accounting else WITHOUT_ACCOUNTING),
                **({} if self.machines.cgroups else WITHOUT_CGROUPS),
                **settings,
            },
            memory_mb,
        )
        # The default durations are those of a quick GPU health check.
        self.set_prolog("sleep 0.2" if short_timers else "sleep 3")
        self.set_epilog("sleep 1" if short_timers else "sleep 15")

        self._boot(CONTROLLER)
        if accounting:
            self._start_daemon(CONTROLLER, "mariadb", START_DATABASE)
        for machine in ("login-0", "login-1", *self.workers):
            self._boot(machine)
        if accounting:
            self._start_accounting()
        self.start_controller()
        for worker in self.workers:
            self._start_daemon(worker, "slurmd", "exec slurmd -D")
        eventually(lambda: self.root("sinfo --noheader --format=%t") == "idle", START_SECONDS, "all nodes are idle")

    def _create_users(self) -> None:
        etc = self._etc.parent
        hosts = "".join(f"{address} {name}\n" for name, address in self.machines.addresses.items())
        users = "".join(f"{name}:x:{uid}:{GROUP_ID}::/home/{name}:/bin/bash\n" for name, uid in USERS.items())
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
        (etc / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (etc / "passwd").write_text(f"root:x:0:0::/root:/bin/bash\nnobody:x:65534:65534::/:/bin/false\n{users}")
        (etc / "group").write_text(f"root:x:0:\nnogroup:x:65534:\nteam:x:{GROUP_ID}:\n")

        profile = (
            f"cd {shlex.quote(str(REPOSITORY))}\n"
            f"source {shlex.quote(sys.prefix)}/bin/activate\n"
            "export TFT_CONFIG=outputs/tiny.toml TFT_DEVICE=cpu TFT_RANKS_PER_NODE=1\n"
        )
        for user, uid in USERS.items():
            self.put(".profile", profile, user=user)
            self.put("train.py", (HERE / "train.py").read_text(), user=user)
            os.chown(self.home.with_name(user), uid, GROUP_ID)
        outputs = self.directory / "outputs"
        for path in (outputs, *outputs.rglob("*")):
            os.chown(path, USERS["alice"], GROUP_ID)

    def _configure_slurm(self, settings: Mapping[str, object], memory_mb: int) -> None:
        for name in ("cgroup.conf", "gres.conf", "slurmdbd.conf"):
            shutil.copy(HERE / "etc" / name, self._etc)
        for name in ("prolog", "epilog"):
            shutil.copy(HERE / "etc" / "hook.sh", self._etc / name)
        (self._etc / "munge.key").write_bytes(secrets.token_bytes(128))
        for name in ("munge.key", "slurmdbd.conf"):
            (self._etc / name).chmod(0o600)

        defaults = (HERE / "etc" / "slurm.conf").read_text().splitlines()
        lines = [line for line in defaults if line.partition("=")[0] not in settings]
        lines += [f"{key}={value}" for key, value in settings.items() if value is not None]
        (self._etc / "slurm.conf").write_text("\n".join(lines) + "\n")

        hardware = subprocess.check_output(["/usr/sbin/slurmd", "-C"], text=True, timeout=60)
        cpus = re.search(r"CPUs=.*ThreadsPerCore=\d+", hardware)[0]
        nodes = f"NodeName={','.join(self.workers)} {cpus} RealMemory={memory_mb} Gres=gpu:h100:8\n"
        (self._etc / "nodes.conf").write_text(nodes)

    def _boot(self, machine: str) -> None:
        self.machines.power_on(machine)
        files = "--key-file=/etc/slurm/munge.key --seed-file=/run/munge/seed --log-file=/run/munge/log"
        self.root(f"munged --force {files}", on=machine)

    def _start_accounting(self) -> None:
        self._wait_for_success("test -S /run/mysqld/mysqld.sock")
        self._start_daemon(CONTROLLER, "slurmdbd", "exec slurmdbd -D")
        self._wait_for_success("sacctmgr show cluster")
        lines = (HERE / "etc" / "accounts.txt").read_text().splitlines()
        self.root(" && ".join(f"sacctmgr --immediate {line}" for line in lines if not line.startswith("#")))

    def _start_daemon(self, machine: str, name: str, script: str) -> None:
        log = f"/run/strict/log/{machine}.{name}.out"
        self.root(f"setsid --fork sh -ec {shlex.quote(script)} >>{log} 2>&1", on=machine)

    def _wait_for_success(self, script: str) -> None:
        def succeeds() -> bool:
            return self.machines.run(CONTROLLER, ["sh", "-c", script], START_SECONDS)[0] == 0

        eventually(succeeds, START_SECONDS, f"`{script}` succeeds", interval=0.2)


StartCluster = Callable[..., Cluster]
