"""Tests of `launcher/train/injected_faults.py`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import psutil
import pytest

from launcher.common.system import wait_until
from launcher.train.injected_faults import (
    CPU_CONTENTION,
    END_SLOWDOWNS,
    NUM_CPU_HOGS,
    OUT_OF_MEMORY,
    InjectedDelay,
    end_slowdowns,
)
from tests.support.paths import REPOSITORY


def test_a_rank_is_slow_until_the_signal_that_ends_it(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr("time.sleep", waits.append)
    begun: list[Callable[[], None]] = []
    InjectedDelay(begun.append)
    InjectedDelay(begun.append)
    for do in begun:
        do()
    assert min(waits) > 0

    waits.clear()
    end_slowdowns()
    end_slowdowns()
    for do in begun:
        do()
    assert max(waits) == 0


def test_other_processes_use_the_processor_of_a_rank_until_the_drill_is_over() -> None:
    code = (
        "import time\nfrom launcher.train import injected_faults\n"
        "injected_faults.install_signal_handlers()\nprint('up', "
        "flush=True)\ntime.sleep(60)\n"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=REPOSITORY, text=True, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        rank = psutil.Process(process.pid)
        usual = rank.cpu_affinity()

        process.send_signal(CPU_CONTENTION)
        assert wait_until(lambda: len(rank.children()) == NUM_CPU_HOGS, 20)
        others = rank.children()
        assert {tuple(each.cpu_affinity()) for each in (rank, *others)} == {(max(usual),)}

        def is_over() -> bool:
            if not rank.children() and rank.cpu_affinity() == usual:
                return True
            process.send_signal(END_SLOWDOWNS)  # one may come while the last of the others is being started
            return False

        assert wait_until(is_over, 20)

        process.send_signal(CPU_CONTENTION)
        assert wait_until(lambda: len(rank.children()) == NUM_CPU_HOGS, 20)
        others = rank.children()
        process.kill()
    assert wait_until(lambda: not any(each.is_running() for each in others), 20), "they end with the rank"


def test_a_rank_runs_out_of_memory_until_that_ends_it() -> None:
    code = (
        "import time\n"
        "from launcher.train import injected_faults\n"
        "injected_faults.install_signal_handlers()\n"
        # As torchft does while it waits for a collective.
        "try:\n    print('up', flush=True)\n    time.sleep(60)\n"
        "except MemoryError:\n    time.sleep(60)\n"
    )

    argv, pipe = [sys.executable, "-c", code], subprocess.PIPE
    with subprocess.Popen(argv, cwd=REPOSITORY, text=True, stdout=pipe, stderr=pipe) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(OUT_OF_MEMORY)
        _, err = process.communicate(timeout=20)

    assert process.returncode != 0
    assert "MemoryError" in err
