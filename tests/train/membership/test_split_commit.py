"""A real split commit is detected, the odd group heals, and one group replays the result.

The test runs this file as a program, because the ranks come from a fork server that lasts as long as its process.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from launcher.common.events import read_events
from launcher.common.system import wait_until
from launcher.node.ranks import Ranks
from tests.gpu.training import weights
from tests.support.data_files import write_tokens
from tests.support.forked_groups import RANKS, TIMEOUT_SECONDS, latest_step, run_as_program, start_group, stop
from tests.support.quorum import lighthouse

GROUPS, SPLIT_STEP = 3, 3


@pytest.mark.torch
@pytest.mark.release
@pytest.mark.timeout(600)
def test_group_that_disagrees_on_commit_heals_and_replay_of_the_run_gives_same_weights(tmp_path: Path) -> None:
    run_as_program("tests.train.membership.test_split_commit", tmp_path)

    assert recorded_schedule(tmp_path / "split").startswith(f"1:3,{SPLIT_STEP}:2,")
    found, expected = weights(tmp_path / "split"), weights(tmp_path / "replay")
    for rank in range(RANKS):  # Group 0 may have reported the weights that it abandoned.
        place = f"step {SPLIT_STEP}, rank {rank}"
        assert set(expected[place]) <= set(found.pop(place))
    assert len(found) > RANKS * SPLIT_STEP
    assert found == {place: expected[place] for place in found}


def recorded_schedule(folder: Path) -> str:
    events = read_events((folder / "1.jsonl").read_bytes())
    return [str(event.get("schedule")) for event in events if event.kind == "batch"][-1]


def start(folder: Path, address: str, groups: int, number: int, schedule: str) -> Ranks:
    flags = ("--experimental.custom_import=tests.train.split_commit", f"--training.batch_schedule={schedule}")
    env = {"SPLIT_FOLDER": str(folder) if groups > 1 else ""}
    return start_group(folder, address, groups, number, 1, flags=flags, env=env)


def train_with_split(folder: Path) -> None:
    with lighthouse(heartbeat_timeout_ms=5000, join_timeout_ms=5000) as address:
        odd, *others = (start(folder, address, GROUPS, number, "elastic") for number in range(GROUPS))
        assert wait_until(lambda: latest_step(folder, 0) >= SPLIT_STEP + 3, TIMEOUT_SECONDS), "group 0 did not rejoin"
        heals = [event for event in read_events((folder / "0.jsonl").read_bytes()) if event.kind == "heal"]
        assert [event.get("step") for event in heals] == [SPLIT_STEP] * RANKS
        assert [group.poll() for group in (odd, *others)] == [None] * GROUPS
        stop(odd, *others)


def train_replay(folder: Path, original: Path) -> None:
    last_step = max(latest_step(original, group) for group in range(GROUPS))
    with lighthouse() as address:
        group = start(folder, address, 1, 0, recorded_schedule(original))
        assert wait_until(lambda: latest_step(folder, 0) > last_step + 1, TIMEOUT_SECONDS)
        stop(group)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    write_tokens(root / "data" / "tokens", [n * n % 2048 for n in range(5000)])
    train_with_split(root / "split")
    train_replay(root / "replay", root / "split")
