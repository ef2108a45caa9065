"""Record the logs of torchft jobs in which the kit has no part. This needs root, and about two minutes per scenario.

    python -m tests.record_stock validation diloco …      (default: every scenario)

Each scenario runs torchft's own lighthouse and two replica groups under torchrun, in a separate network namespace. A
rank of group 1 is killed, and the group is restarted. The logs are written to tests/fixtures/stock/<scenario>.tar.xz,
with local paths removed. Run `launcher assets --debug` first.
"""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from pathlib import Path
from typing import NamedTuple

import psutil

from launcher.common.network import free_ports
from tests.support.paths import FIXTURES, REPOSITORY
from tests.support.processes import kill_tree
from tests.support.waiting import eventually

STEPS = 60
#: torchtitan's own `run_train.sh` labels the ranks' lines with these flags.
TITAN = (
    *("--role=rank", "--tee=3", "-m", "tests.trainers.paced_titan", "--job.config_file=configs/debug-cpu.toml"),
    *(f"--training.steps={STEPS}", "--training.seq_len=16", "--training.global_batch_size=-1"),
    *("--fault_tolerance.enable", "--fault_tolerance.process_group=gloo", "--fault_tolerance.group_size=2"),
    *("--fault_tolerance.replica_id={group}", "--job.dump_folder={folder}/dump", "--metrics.no-disable-color-printing"),
)
VALIDATION = (
    *("--validation.enable", "--validation.dataset=debug", "--validation.freq=10", "--validation.steps=1"),
    *("--validation.seq_len=16", "--validation.local_batch_size=1"),
)
#: Runs a command with only a loopback interface and a neutral host name.
ISOLATE = "unshare", "--net", "--uts", "sh", "-c", 'ip link set lo up && hostname localhost && exec "$@"', "sh"


class Scenario(NamedTuple):
    ranks: int
    arguments: tuple[str, ...]
    commits: int = 12
    """The number of commits after which group 1 is killed, or 0 if the job crashes by itself."""


SCENARIOS = {
    "validation": Scenario(2, (*TITAN, *VALIDATION)),
    "pipeline": Scenario(2, (*TITAN, "--parallelism.pipeline_parallel_degree=2", "--training.local_batch_size=2")),
    "diloco": Scenario(2, (*TITAN, "--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=6"), 2),
    "script": Scenario(1, ("tests/trainers/plain_torchft.py",)),
    "no-tokenizer": Scenario(2, (*TITAN, "--model.hf_assets_path=missing"), 0),
}


def run_job(scenario: Scenario, folder: Path, stack: contextlib.ExitStack) -> None:
    programs = Path(sys.executable).parent
    (port,) = free_ports(1)
    env = os.environ | {"TORCHFT_LIGHTHOUSE": f"http://localhost:{port}", "STEPS": str(STEPS)}
    env |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "TMPDIR": str(folder)}

    def start(log: str, *argv: str | Path, **variables: str) -> subprocess.Popen[bytes]:
        with (folder / log).open("a") as file:
            process = subprocess.Popen(argv, cwd=REPOSITORY, env=env | variables, stdout=file, stderr=file)
        stack.callback(kill_tree, process)
        return process

    def start_group(group: int) -> subprocess.Popen[bytes]:
        torchrun = programs / "torchrun", f"--master_port={free_ports(1)[0]}", f"--nproc_per_node={scenario.ranks}"
        arguments = [argument.format(group=group, folder=folder) for argument in scenario.arguments]
        return start(f"job_{group}.out", *torchrun, *arguments, REPLICA_GROUP_ID=str(group))

    def has_trained() -> bool:
        assert groups[1].poll() is None, (folder / "job_1.out").read_text()
        return (folder / "job_1.out").read_text().count("should_commit=True") >= scenario.commits * scenario.ranks

    start("lighthouse.log", programs / "torchft_lighthouse", f"--bind=127.0.0.1:{port}", "--min_replicas=1")
    groups = [start_group(0), start_group(1)]
    if scenario.commits:
        eventually(has_trained, 200, "group 1 trains", interval=0.3)
        psutil.Process(groups[1].pid).children()[0].kill()
        groups[1].wait(60)
        groups[1] = start_group(1)
    for group, process in enumerate(groups):
        has_succeeded = process.wait(300) == 0
        assert has_succeeded == bool(scenario.commits), (folder / f"job_{group}.out").read_text()


def archive_logs(folder: Path, name: str) -> None:
    prefixes = [sysconfig.get_path("purelib"), sys.prefix, str(REPOSITORY), str(folder), sysconfig.get_path("stdlib")]
    with tarfile.open(FIXTURES / "stock" / f"{name}.tar.xz", "w:xz") as packed:
        for log in "lighthouse.log", "job_0.out", "job_1.out":
            data = (folder / log).read_bytes()
            for prefix in prefixes:
                data = data.replace(f"{prefix}/".encode(), b"")
            entry = tarfile.TarInfo(log)
            entry.size = len(data)
            packed.addfile(entry, io.BytesIO(data))


def main(names: list[str]) -> None:
    if list(psutil.net_if_addrs()) != ["lo"]:
        os.execvp(ISOLATE[0], [*ISOLATE, sys.executable, "-m", "tests.record_stock", *names])
    os.environ["TZ"] = "UTC"
    for name in names:
        with tempfile.TemporaryDirectory() as folder:
            with contextlib.ExitStack() as stack:
                run_job(SCENARIOS[name], Path(folder), stack)
            archive_logs(Path(folder), name)
        print(f"{name}: recorded", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or list(SCENARIOS))
