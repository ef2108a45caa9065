"""The baseline from the torchtitan and torchft guides: a Slurm job array, their trainer and a stock lighthouse.

- the trainer: https://github.com/pytorch/torchtitan/blob/v0.2.2/torchtitan/experiments/ft/torchft.md
- the lighthouse, and a loop that starts missing groups:
  https://github.com/meta-pytorch/torchft/tree/main/torchft/examples/slurm
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

import psutil

from benchmarks.arena import REPOSITORY, Arena, until
from launcher.common.errors import KitError

TRAINER = Path(__file__).with_name("titan_on_cpu.py")
BIN = Path(sys.executable).parent
LIGHTHOUSE = ("--min_replicas=1", "--quorum_tick_ms=100", "--join_timeout_ms=10000")
#: A killed process is started again in its job. With torch 2.13, the ranks would often not find each other then: they
#: read from the store of torchrun where those of the start before were.
TORCHRUN = (
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --max_restarts=10 --rdzv_backend=c10d "
    "--rdzv_endpoint=localhost:0 --local-ranks-filter=0 --role=rank --tee=3"
)
RANKS = 2
"""Of each replica group. With one rank, torchtitan 0.2.2 does not exchange gradients between the groups."""
#: A model that takes no time, so that a small machine makes all steps while nothing fails.
MODEL = ("--experimental.custom_import=benchmarks.llamas", "--model.flavor=tiny")
#: The text is there without a network. All other settings are torchtitan's own.
FLAGS = (
    "--job.custom_config_module=torchtitan.components.ft.config",
    "--model.name=llama3",
    *MODEL,
    f"--model.hf_assets_path={REPOSITORY}/outputs/assets/debug/tokenizer",
    "--training.dataset=debug",
    "--training.steps=1000000",
    "--training.mixed_precision_param=float32",
    "--metrics.log_freq=1",
    f"--parallelism.data_parallel_shard_degree={RANKS}",
    "--fault_tolerance.enable",
    "--fault_tolerance.process_group=gloo",
)
#: Seconds between two looks for missing groups.
LOOK_EVERY = 10.0
#: What torchft's manager logs of each step.
COMMIT = re.compile(r"\[titan\] (\S+ \S+) - .*\[torchtitan_ft_\d+:(\S+)/0 - step (\d+)\] should_commit=(True|False)")


class Titan:
    """One run that goes on."""

    def __init__(self, arena: Arena, groups: int, flags: Sequence[str], folder: Path, pace: float) -> None:
        self.arena = arena
        self._pace = pace
        self._groups = groups
        self._folder = folder
        self._lighthouse = self._start_lighthouse()
        self._arrays: list[int] = []
        self._has_ended = threading.Event()
        self._loop = threading.Thread(target=self._start_missing, daemon=True)

        self._flags = " ".join(
            [*FLAGS, f"--job.dump_folder={folder}", f"--fault_tolerance.group_size={groups}", *flags]
        )

    def _start_lighthouse(self) -> subprocess.Popen[bytes]:
        address = self.arena.url.removeprefix("http://")
        argv = [f"{BIN}/torchft_lighthouse", f"--bind={address}", *LIGHTHOUSE]
        return subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def start(self) -> None:
        self._submit(f"0-{self._groups - 1}")
        self._loop.start()

    def _submit(self, groups: str) -> None:
        """Submit an array with these replica groups."""
        command = f"STEP_SECONDS={self._pace} {TORCHRUN} --nproc_per_node={RANKS} {TRAINER} {self._flags}"
        wrap = f"--wrap={command} --fault_tolerance.replica_id=$SLURM_ARRAY_TASK_ID"
        flags = ["--exclusive", "--no-requeue", "--open-mode=append", f"--output={self._folder}/%a.log"]
        self._arrays.append(int(self.arena.sh("sbatch", "--parsable", f"--array={groups}", *flags, wrap)))

    def _start_missing(self) -> None:
        """As ``runner.py`` of torchft does."""
        slurm = self.arena.sandbox.slurm()
        while not self._has_ended.wait(LOOK_EVERY):
            with contextlib.suppress(KitError):
                alive = {job.task for job in slurm.jobs(*self._arrays) if job.is_active}
                for group in {*range(self._groups)} - alive:
                    self._submit(f"{group}")

    def end(self) -> None:
        self._has_ended.set()
        self._loop.join(60)
        self._lighthouse.kill()
        self._lighthouse.wait()
        slurm = self.arena.sandbox.slurm()
        for array in self._arrays:
            slurm.cancel(array)
        until(lambda: not any(job.is_active for array in self._arrays for job in slurm.jobs(array)), "the run ends")

    # -- how it stands, and what is broken -----------------------------------------------------

    def steps(self, group: int) -> list[tuple[float, str, int, bool]]:
        """When the group has tried to commit, in which start, which step, and whether it succeeded."""
        log = self._folder / f"{group}.log"
        found = COMMIT.findall(log.read_text(errors="replace")) if log.exists() else []
        return [
            (datetime.strptime(t, "%Y-%m-%d %H:%M:%S,%f").timestamp(), start, int(step), committed == "True")
            for t, start, step, committed in found
        ]

    def commits(self, group: int) -> list[tuple[float, bool]]:
        return [(t, committed) for t, _, _, committed in self.steps(group)]

    def full(self, more_steps: int = 8) -> None:
        """Wait until all groups have committed some more steps."""
        began = time.time()
        until(
            lambda: all(
                len([t for t, committed in self.commits(group) if committed and t > began]) >= more_steps
                for group in range(self._groups)
            ),
            f"{self._groups} groups of torchtitan make {more_steps} steps",
        )

    def came_back(self, group: int, since: float) -> float | None:
        """When a later start of the group has committed its first step."""
        steps = self.steps(group)
        before = {start for t, start, _, _ in steps if t < since}
        return next((t for t, start, _, committed in steps if committed and start not in before), None)

    def rank(self, group: int) -> psutil.Process:
        """The first rank of a group."""
        return next(process for process in self._processes(group) if process.environ().get("RANK") == "0")

    def node(self, group: int) -> str:
        return self.rank(group).environ()["SLURMD_NODENAME"]

    def _processes(self, group: int) -> Iterator[psutil.Process]:
        conf = str(self.arena.sandbox.conf)
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                env = process.environ()
                if env.get("SLURM_CONF") == conf and env.get("SLURM_ARRAY_TASK_ID") == str(group):
                    yield process

    def hold_lighthouse(self, seconds: float) -> None:
        """Kill the lighthouse, and start it again after so long."""
        self._lighthouse.kill()
        self._lighthouse.wait()
        time.sleep(seconds)
        self._lighthouse = self._start_lighthouse()


@contextlib.contextmanager
def titan(arena: Arena, groups: int, folder: Path, flags: Sequence[str], pace: float) -> Iterator[Titan]:
    """A run that is there until the end of the block. A step takes ``pace`` seconds at least."""
    run = Titan(arena, groups, flags, folder, pace)
    try:
        run.start()
        yield run
    finally:
        run.end()
