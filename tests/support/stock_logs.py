"""Write the lines that a stock lighthouse and a stock torchft trainer log."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path


def lighthouse_line(t: float, message: str) -> str:
    return f"{datetime.fromtimestamp(t).isoformat(timespec='milliseconds')} [INFO] [torchft::lighthouse] - {message}\n"


def quorum_message(quorum_id: int, steps: dict[str, int]) -> str:
    """Describe a quorum whose members' replica IDs are the keys of ``steps``."""
    members = ", ".join(
        f'QuorumMember {{ replica_id: "{name}", address: "a", store_address: "b", step: {step}, world_size: 8 }}'
        for name, step in steps.items()
    )
    return f"Quorum! Quorum {{ quorum_id: {quorum_id}, participants: [{members}] }}"


def quorum_line(t: float, quorum_id: int, steps: dict[str, int]) -> str:
    return lighthouse_line(t, quorum_message(quorum_id, steps))


def trainer_line(t: float, message: str) -> str:
    return f"[titan] {datetime.fromtimestamp(t).isoformat(' ', timespec='milliseconds')} - INFO - {message}\n"


def commit_line(t: float, name: str, step: int) -> str:
    return trainer_line(t, f"[{name}/0 - step {step}] should_commit=True")


def append(path: Path, *lines: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.writelines(lines)
