"""Measure the time and GPU memory that the launcher and its hooks add to a plain torchrun script.

The same script also trains without them, and the two alternate.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from benchmarks.gpu_check.machine import Machine, handle
from benchmarks.gpu_check.torchrun import command, running
from benchmarks.hooks import SCRIPT, take

#: Width of the layers, rows of a batch, and steps in a turn.
LARGE, SMALL = ("512", "256", "200"), ("8", "1", "10")
#: Seconds for which both train. Once a minute, the launcher asks the ranks what they do, and another process may then
#: be on a GPU.
SECONDS, FEW_SECONDS = 120.0, 5.0


def answers(machine: Machine) -> Iterator[str]:
    ranks = len(machine.gpus) or 2
    with tempfile.TemporaryDirectory(prefix="gpu-check-") as place, contextlib.ExitStack() as stack:
        usual, kit = Path(place, "usual"), Path(place, "kit")
        for folder in (usual, kit):
            folder.mkdir()
            before = processes(machine.gpus)
            words = [*command(machine, ranks, SCRIPT, folder), *(SMALL if machine.is_small else LARGE)]
            if folder == usual:
                torchrun, *flags = words[words.index("--") + 1 :]
                words = [torchrun, "--standalone", *flags]
            stack.enter_context(running(words, folder / "run.log"))
            take(folder)  # the first one does not count

        began = time.monotonic()
        took = list[tuple[float, float]]()
        while time.monotonic() - began < (FEW_SECONDS if machine.is_small else SECONDS):
            took.append((take(usual)[0], take(kit)[0]))
        more = median(with_hooks / without for without, with_hooks in took) - 1
        yield f"- a step takes {1000 * median(without for without, _ in took):.2f} ms; with hooks: {more:+.1%}"
        if machine.gpus:
            new = [now - earlier for now, earlier in zip(processes(machine.gpus), before, strict=True)]
            is_right = "as expected" if {*new} <= {0, 1} else "**more than one per GPU**"
            yield f"- after two minutes, the command with hooks has {new} processes on the GPUs: {is_right}"


def processes(gpus: Sequence[str]) -> list[int]:
    """How many there are on each GPU, as far as the driver says."""
    import pynvml

    found = [0] * len(gpus)
    for number, gpu in enumerate(gpus):
        with contextlib.suppress(pynvml.NVMLError):  # a part of a GPU may not know
            found[number] = len(pynvml.nvmlDeviceGetComputeRunningProcesses(handle(gpu)))
    return found
