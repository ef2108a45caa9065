"""Record which quorums trained a state, in order to recognize a checkpoint of an abandoned history.

Two quorums can briefly train side by side, and both save to the run's folder. The run's latest intact checkpoint
defines its history, because every new quorum continues from that step or a later one.
"""

from __future__ import annotations

import json
from pathlib import Path

from launcher.checkpoints.on_disk import latest_intact_checkpoint, step_in_name
from launcher.common.logs import ignore_errors

LINEAGE_FILE = "quorums.json"
#: Only the latest quorums are kept, because every heal transfers the list.
MAX_QUORUMS = 1000

#: The first step (from 0) that each quorum committed, and the quorum's ID, oldest first.
Lineage = tuple[tuple[int, int], ...]


def with_commit(lineage: Lineage, step: int, quorum_id: int) -> Lineage:
    """Return the lineage after quorum ``quorum_id`` has committed ``step``."""
    return lineage if lineage and lineage[-1][1] == quorum_id else (*lineage, (step, quorum_id))[-MAX_QUORUMS:]


def has_diverged(earlier: Lineage, steps: int, later: Lineage) -> bool:
    """Return True if a state of ``steps`` steps is known not to be an ancestor of the state with lineage ``later``."""
    ancestor = next((quorum_id for first, quorum_id in reversed(later) if first < steps), None)
    return bool(earlier) and ancestor not in (None, earlier[-1][1])


def write_lineage(checkpoint: Path, lineage: Lineage) -> None:
    """Store a lineage, if there is one, in an unfinished checkpoint. The weights are worth saving without it."""
    if lineage:
        with ignore_errors(OSError):
            (checkpoint / LINEAGE_FILE).write_text(json.dumps(lineage))


def read_lineage(checkpoint: Path) -> Lineage:
    with ignore_errors(OSError, ValueError, TypeError):
        return tuple((int(first), int(quorum)) for first, quorum in json.loads((checkpoint / LINEAGE_FILE).read_text()))
    return ()


def find_superseding_checkpoint(checkpoint: Path) -> Path | None:
    """Return the run's latest intact checkpoint if it continues another history."""
    with ignore_errors(OSError):
        latest, _ = latest_intact_checkpoint(checkpoint.parent)
        step = step_in_name(checkpoint)
        if (
            latest
            and step_in_name(latest) > step
            and has_diverged(read_lineage(checkpoint), step, read_lineage(latest))
        ):
            return latest
    return None
