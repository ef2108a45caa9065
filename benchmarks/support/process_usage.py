"""Track the memory, file descriptors and threads of a run's processes, to find growth that would end a long run."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import psutil

from benchmarks.support.arena import Training
from benchmarks.support.results import format_table
from launcher.lighthouse import LighthouseDir


class Usage(NamedTuple):
    t: int
    step: int
    resident_mib: float
    descriptors: int
    threads: int


class UsageTracker:
    def __init__(self, training: Training) -> None:
        self._training = training
        self._samples: dict[str, dict[psutil.Process, list[Usage]]] = defaultdict(dict)

    def sample(self) -> None:
        """Measure all processes. Call this while all groups train, before each failure and after the last one."""
        step = self._training.state.step
        with contextlib.suppress(psutil.NoSuchProcess):  # The soak reports an unexpected exit.
            for role, process in self._processes():
                resident_mib = round(process.memory_info().rss / 2**20, 1)
                usage = Usage(int(time.time()), step, resident_mib, process.num_fds(), process.num_threads())
                self._samples[role].setdefault(process, []).append(usage)

    def longest_lived(self) -> dict[str, list[Usage]]:
        """Return, for each role, the samples of the process that survived the most failures."""
        return {role: max(samples.values(), key=len) for role, samples in sorted(self._samples.items())}

    def _processes(self) -> Iterator[tuple[str, psutil.Process]]:
        run = self._training.dir
        for replica in self._training.state.groups:
            rank = psutil.Process(self._training.events(replica, "start")[-1]["pid"])
            yield "Rank", rank
            yield "Launcher", next(parent for parent in rank.parents() if "launcher.task" in parent.cmdline()[:4])
        if address := LighthouseDir.for_run(run, run.manifest()).address():
            supervisor = psutil.Process(address.pid)
            yield "Lighthouse supervisor", supervisor
            for child in supervisor.children():
                yield "Guardian" if "--act" in child.cmdline() else "Lighthouse server", child


def format_usage(samples_by_role: Mapping[str, Sequence[Usage]]) -> str:
    rows = [["Process", "Minutes", "Steps", "Failures", "Resident memory (MiB)", "Descriptors", "Threads"]]
    for role, samples in samples_by_role.items():
        first, last = samples[0], samples[-1]
        period = [f"{(last.t - first.t) / 60:.0f}", str(last.step - first.step), str(len(samples) - 1)]
        memory = f"{first.resident_mib} to {last.resident_mib}"
        descriptors = f"{first.descriptors} to {last.descriptors}"
        rows.append([role, *period, memory, descriptors, f"{first.threads} to {last.threads}"])
    return format_table(rows)
