"""Read the weight hashes that the test wrappers of torchtitan's own trainer write after every step."""

from __future__ import annotations

from pathlib import Path


def weight_hashes(output: Path, group: int) -> dict[int, str]:
    """Return the hash of the weights on the group's first rank, by step."""
    file = output / f"weights-{group}-0"
    complete_lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return {int(step): digest for step, digest in map(str.split, complete_lines)}


def shared_steps(output: Path, after: int = 0) -> list[int]:
    """Return the steps later than ``after`` that both group 0 and group 1 have completed."""
    return sorted(step for step in weight_hashes(output, 0).keys() & weight_hashes(output, 1) if step > after)


def assert_same_weights(output: Path, steps: list[int]) -> None:
    first, second = ([weight_hashes(output, group)[step] for step in steps] for group in (0, 1))
    assert first == second
    assert len(set(first)) > 1, "the weights must change during training"
