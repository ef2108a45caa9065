"""The effect of each injected fault on a rank of the real trainer. `tests/e2e/test_drills.py` tests complete drills."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from launcher.common.events import read_events
from launcher.common.network import free_port
from launcher.common.protocol.exit_causes import Cause
from launcher.common.system import wait_until
from launcher.config.settings import Settings
from launcher.node.hangs import blamed_rank
from launcher.node.launch_spec import TRAINER_MODULE, LaunchSpec, trainer_flags
from launcher.replica_group.all_ranks import NodeRanks, inspect_all_ranks, launch_ranks, poll_failures
from launcher.train.runtime import injected_faults
from tests.support.data_files import write_tokens
from tests.support.gates import create_key
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.torch
#: How long to wait for a fault to take effect.
TIMEOUT_SECONDS = 60.0
FLAGS = (
    "--fault_tolerance.no_enable",
    "--training.steps=100000",
    "--training.seq_len=16",
    "--training.global_batch_size=2",
    "--checkpoint.enable",
    "--checkpoint.interval=2",
)


class Training:
    """A replica group of two ranks that trains alone."""

    def __init__(self, folder: Path, parts: list[NodeRanks]) -> None:
        self._events = folder / "events.jsonl"
        self.parts = parts
        self.wait_for_steps()

    def wait_for_steps(self) -> None:
        """Wait until the group has trained two more steps."""
        before = self._steps()
        assert wait_until(lambda: self._steps() > before + 1 or poll_failures(self.parts, 0.0), TIMEOUT_SECONDS)
        assert poll_failures(self.parts, 0.0) is None, "the ranks exited"

    def send(self, number: int, rank: int = 1) -> None:
        os.kill(self.pid(rank), number)

    def pid(self, rank: int) -> int:
        events = read_events(self._events.read_bytes())
        return next(event.get("pid") for event in events if (event.kind, event.get("rank")) == ("start", rank))

    def is_in(self, *functions: str) -> bool:
        """Wait until the stack of rank 1 contains all ``functions``, and return whether it did."""

        def stack_matches() -> bool:
            text = next(rank.stacks for rank in inspect_all_ranks(self.parts) if rank.rank == 1)
            return all(f" in {name}\n" in text for name in functions)

        return wait_until(stack_matches, TIMEOUT_SECONDS, interval=0.05)

    def _steps(self) -> int:
        events = read_events(self._events.read_bytes()) if self._events.exists() else ()
        return max((event.get("step") for event in events if event.kind == "metrics"), default=0)


@contextlib.contextmanager
def training(folder: Path) -> Iterator[Training]:
    write_tokens(folder / "data" / "tokens", [n * n % 2048 for n in range(5000)])
    (folder / "run").mkdir()
    flags = (*FLAGS, f"--training.dataset_path={folder / 'data'}")
    rank_env = {
        **Settings(compare_every=0).rank_env(),
        "TFT_DEVICE": "cpu",
        "TFT_EVENTS": str(folder / "events.jsonl"),
        "TFT_KEY_FILE": create_key(folder),
        "OMP_NUM_THREADS": "1",
    }
    start = LaunchSpec(
        entry=TRAINER_MODULE,
        flags=trainer_flags(REPOSITORY / "configs" / "debug-cpu.toml", folder / "run", *flags),
        env={**os.environ, **rank_env},
        folder=str(folder),
        ranks=2,
        master=f"127.0.0.1:{free_port()}",
        nodes=["w0"],
    )
    with launch_ranks(start) as parts:
        yield Training(folder, parts)


@pytest.mark.release
def test_injected_faults_slow_or_hang_their_target_functions_and_slowdowns_can_be_ended(tmp_path: Path) -> None:
    with training(tmp_path) as ranks:
        for number, function in (
            (injected_faults.SLOW, "_compute_share"),
            (injected_faults.SLOW_DISK, "iter_step"),
            (injected_faults.SLOW_SAVE, "save"),
        ):
            ranks.send(number)
            assert ranks.is_in("_sleep", function), function
            ranks.send(injected_faults.END_SLOWDOWNS)
            ranks.wait_for_steps()

        rank = psutil.Process(ranks.pid(1))
        (gate,) = rank.children()
        ranks.send(injected_faults.CPU_CONTENTION)
        assert wait_until(lambda: len(rank.children()) == 1 + injected_faults.NUM_CPU_HOGS, TIMEOUT_SECONDS)
        ranks.send(injected_faults.END_SLOWDOWNS)
        assert wait_until(lambda: rank.children() == [gate], TIMEOUT_SECONDS)
        ranks.wait_for_steps()

        ranks.send(injected_faults.HANG_IN_DATA)
        assert ranks.is_in("hang", "iter_step")


@pytest.mark.release
def test_rank_that_skips_collective_after_fault_injection_is_reported_as_culprit(tmp_path: Path) -> None:
    with training(tmp_path) as ranks:
        ranks.send(injected_faults.SKIP_COLLECTIVE)

        def is_named() -> bool:
            culprit = blamed_rank.find_culprit(inspect_all_ranks(ranks.parts))
            # The name depends on the torch version.
            expected = ("rank 1 on w0 entered all_gather ", "rank 1 on w0 entered _all_gather_base ")
            return culprit is not None and culprit.message.startswith(expected)

        assert wait_until(is_named, TIMEOUT_SECONDS)


@pytest.mark.release
def test_injected_oom_happens_in_a_micro_batch_and_is_reported_as_out_of_memory(tmp_path: Path) -> None:
    with training(tmp_path) as ranks:
        ranks.send(injected_faults.OUT_OF_MEMORY)
        assert wait_until(lambda: bool(poll_failures(ranks.parts, 0.0)), TIMEOUT_SECONDS)
        (cause, *_) = poll_failures(ranks.parts, 0.0) or ()
        assert cause.ending.cause is Cause.OUT_OF_MEMORY
    # Elsewhere, the trainer may retry the step with its ranks in different collectives, which stalls all groups.
    assert re.search(r"in _compute_share\n(.*\n){1,6}.*in allocate_too_much\n", (tmp_path / "1.log").read_text())
