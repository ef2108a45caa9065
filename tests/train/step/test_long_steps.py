"""Real replica groups interrupt a long step to leave, save in time, and compute the weights of an undisturbed run.

The test runs this file as a program, because the ranks come from a fork server that lasts as long as its process.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import read_events
from launcher.common.system import wait_until
from launcher.node.ranks import Ranks
from tests.gpu.training import weights
from tests.support.data_files import write_tokens
from tests.support.forked_groups import RANKS, TIMEOUT_SECONDS, run_as_program, start_group, stop
from tests.support.quorum import lighthouse

#: Three groups cannot share this many evenly, and each share is long enough for a check.
MICRO_BATCHES = 50
#: For each group, the number of committed steps after which its second rank gets SIGTERM within a step.
LEAVE_STEPS = (2, 1, 2)


@pytest.mark.torch
@pytest.mark.release
@pytest.mark.timeout(600)
def test_groups_leave_within_a_long_step_without_failing_it_or_changing_the_weights(tmp_path: Path) -> None:
    run_as_program("tests.train.step.test_long_steps", tmp_path)

    for number, step in enumerate(LEAVE_STEPS):
        events = list(read_events((tmp_path / "three" / f"{number}.jsonl").read_bytes()))
        assert [event.get("step") for event in events if event.kind == "leave"] == [step] * RANKS
        assert [event.get("committed") for event in events if event.kind == "commit"] == [True] * step
    for name in ("three", "one"):
        assert list(dict(list_checkpoints(tmp_path / name / "checkpoint"))) == [2]
    assert len(weights(tmp_path / "three")) == 2 * RANKS
    assert weights(tmp_path / "three") == weights(tmp_path / "one")


def train(folder: Path, leave_steps: tuple[int, ...]) -> None:
    flags = (
        "--experimental.custom_import=tests.train.leave_in_step",
        f"--training.global_batch_size={MICRO_BATCHES * RANKS}",
        "--checkpoint.enable",
    )
    with lighthouse(heartbeat_timeout_ms=5000, join_timeout_ms=5000) as address:
        groups: list[Ranks] = []
        for number, step in enumerate(leave_steps):
            env = {"LEAVE_STEP": str(step)}
            groups.append(start_group(folder, address, len(leave_steps), number, 1, flags=flags, env=env))
        assert wait_until(lambda: all(group.poll() is not None for group in groups), 2 * TIMEOUT_SECONDS)
        assert not any(group.poll() for group in groups)
        stop(*groups)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    write_tokens(root / "data" / "tokens", [n * n % 2048 for n in range(5000)])
    train(root / "three", LEAVE_STEPS)
    train(root / "one", (2,))
