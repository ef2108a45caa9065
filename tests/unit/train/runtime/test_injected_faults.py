"""Tests of `launcher/train/runtime/injected_faults.py`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import psutil
import pytest

from launcher.common.system import wait_until
from launcher.train.runtime.injected_faults import (
    CPU_CONTENTION,
    END_SLOWDOWNS,
    NUM_CPU_HOGS,
    OUT_OF_MEMORY,
    InjectedDelay,
    end_slowdowns,
)
from tests.support.fake_sleep import replace_sleep
from tests.support.paths import REPOSITORY

#: Python runs the handler of a signal that arrives just before a sleep only after that sleep, so each sleep is short.
WAIT_FOR_SIGNALS = "for _ in range(1200): time.sleep(0.05)"


def test_injected_delays_last_until_end_slowdowns_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    replace_sleep(monkeypatch, waits.append)
    callbacks: list[Callable[[], None]] = []
    InjectedDelay(callbacks.append)
    InjectedDelay(callbacks.append)
    for callback in callbacks:
        callback()
    assert min(waits) > 0

    waits.clear()
    end_slowdowns()
    end_slowdowns()
    for callback in callbacks:
        callback()
    assert max(waits) == 0


def test_injected_cpu_contention_ends_on_signal_or_when_the_rank_exits() -> None:
    code = (
        "import time\nfrom launcher.train.runtime import injected_faults\n"
        "injected_faults.install_signal_handlers()\nprint('up', "
        f"flush=True)\n{WAIT_FOR_SIGNALS}\n"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=REPOSITORY, text=True, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        rank = psutil.Process(process.pid)
        original_affinity = rank.cpu_affinity()

        process.send_signal(CPU_CONTENTION)
        assert wait_until(lambda: len(rank.children()) == NUM_CPU_HOGS, 20)
        cpu_hogs = rank.children()
        assert {tuple(member.cpu_affinity()) for member in (rank, *cpu_hogs)} == {(max(original_affinity),)}

        def contention_has_ended() -> bool:
            if not rank.children() and rank.cpu_affinity() == original_affinity:
                return True
            process.send_signal(END_SLOWDOWNS)  # A signal may arrive while the last hog is starting.
            return False

        assert wait_until(contention_has_ended, 20)

        process.send_signal(CPU_CONTENTION)
        assert wait_until(lambda: len(rank.children()) == NUM_CPU_HOGS, 20)
        cpu_hogs = rank.children()
        process.kill()
    assert wait_until(lambda: not any(member.is_running() for member in cpu_hogs), 20), (
        "the hogs must exit with the rank"
    )


def test_out_of_memory_fault_kills_rank_that_catches_memory_error() -> None:
    code = (
        "import time\n"
        "from launcher.train.runtime import injected_faults\n"
        "injected_faults.install_signal_handlers()\n"
        # As torchft does while it waits for a collective.
        f"try:\n    print('up', flush=True)\n    {WAIT_FOR_SIGNALS}\n"
        f"except MemoryError:\n    {WAIT_FOR_SIGNALS}\n"
    )

    argv, pipe = [sys.executable, "-c", code], subprocess.PIPE
    with subprocess.Popen(argv, cwd=REPOSITORY, text=True, stdout=pipe, stderr=pipe) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(OUT_OF_MEMORY)
        _, err = process.communicate(timeout=20)

    assert process.returncode != 0
    assert "MemoryError" in err
