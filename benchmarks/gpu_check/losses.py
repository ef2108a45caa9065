"""Check that the other replica group survives a killed or stopped rank, and measure its pause."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Iterator

import psutil

from benchmarks.arena import Training, until
from benchmarks.gpu_check.machine import Machine, handle, run

#: What carries the gradients between the groups.
NETWORK = {"cuda": "nccl", "cpu": "gloo"}
#: Seconds after a loss in which a survivor may still die: torch's watchdogs of NCCL take a minute.
LATE_DEATH = {"nccl": 70.0, "gloo": 2.0}


class Memory(threading.Thread):
    """The peak memory that the first GPU and a rank of each replica group have used since `begin`, GiB."""

    def __init__(self, training: Training, machine: Machine) -> None:
        super().__init__(daemon=True)
        self._training, self._machine = training, machine
        self.begin()
        self.start()

    def begin(self) -> None:
        self.most = {"GPU": 0.0, "a rank of group 0, host": 0.0, "a rank of group 1, host": 0.0}

    def run(self) -> None:
        while True:
            for group in (0, 1):
                with contextlib.suppress(psutil.Error, OSError, IndexError):
                    self._note(f"a rank of group {group}, host", self._training.rank(group).memory_info().rss)
            if self._machine.device == "cuda":
                import pynvml

                self._note("GPU", pynvml.nvmlDeviceGetMemoryInfo(handle(self._machine.gpus[0])).used)
            time.sleep(0.2)

    def _note(self, what: str, used: int) -> None:
        self.most[what] = max(self.most[what], used / 2**30)

    def __str__(self) -> str:
        return ", ".join(f"{what} {most:.1f} GiB" for what, most in self.most.items() if most)


def answers(machine: Machine) -> Iterator[str]:
    between = NETWORK[machine.device]
    model = "94M" if machine.is_shared else machine.largest_model  # NCCL waits for a shared GPU at each piece
    flags = [*machine.flags(model), "--training.steps=100000", f"--fault_tolerance.process_group={between}"]
    if not machine.is_small:
        flags.append("--activation_checkpoint.mode=full")  # the largest model needs the memory

    with run(machine, flags) as training:
        memory = Memory(training, machine)
        training.full(2, more_steps=2)
        seconds = training.state.groups[0].step_seconds
        yield f"- {'small' if machine.is_small else model} model, {seconds:.2f} s per step; peak memory: {memory}"

        survivor = training.rank(0)
        for name, number in (("killed", signal.SIGKILL), ("stopped", signal.SIGSTOP)):
            training.full(2, more_steps=1)
            memory.begin()

            t = time.time()
            training.rank(1).send_signal(number)
            until(lambda t=t: any(e["t"] > t for e in training.told(1, "heal")), "it heals")  # type: ignore[misc]
            training.full(2, more_steps=1)
            yield f"- a rank was {name}: {story(training)}; peak memory: {memory}"

        while survivor.is_running() and time.time() < t + LATE_DEATH[between]:
            time.sleep(0.5)
        lives = "is still running" if survivor.is_running() else "DIED"
        yield f"- {time.time() - t:.0f} s after the last failure, the other replica group {lives}"


def story(training: Training) -> str:
    """What the newest loss has cost, and how the lost group came back."""
    loss = training.state.incidents[-1]
    boot = ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in loss.startup_phases.items())
    return (
        f"the other group paused {loss.others_paused_s:.1f} s in total, {loss.others_waited_s:.1f} s of that for the "
        f"state transfer. Restart phases: {boot}"
    )
