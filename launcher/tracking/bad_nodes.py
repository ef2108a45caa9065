"""Track nodes that fail repeatedly across runs. A bad node is often idle, so the next job is likely to get it.

Each run's guardian records the failures caused by nodes in one file next to the run directories. `submit` and `doctor`
read the files of all runs, including those of other users.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from launcher.common.errors import KitError
from launcher.common.files import read_json, write_atomic
from launcher.common.logs import ignore_errors
from launcher.common.protocol.exit_causes import Cause
from launcher.run.directory import Outputs, RunDir
from launcher.tracking.state.avoided_nodes import NodeFailure
from launcher.tracking.state.run_state import RunState

DAY_SECONDS = 86400.0
#: Age at which a failure has half its weight.
HALF_LIFE_DAYS = 14
#: Age at which a failure is ignored.
RETENTION_DAYS = 90
#: Score at which a node counts as bad: two failures in the past few days, or more of them over several weeks.
BAD_SCORE_THRESHOLD = 1.5
#: Node failure causes that Slurm reports.
NODE_CAUSES = (Cause.NODE_DOWN, Cause.NODE_UNREACHABLE)
#: Limits on the failures stored per run and shown per node. The latest ones are kept.
MAX_FAILURES_STORED = 200
MAX_FAILURES_SHOWN = 5
#: Suffix of the marker file that a user creates after a node is repaired. Failures older than the marker are ignored.
REPAIRED_SUFFIX = ".repaired"


# -- Recording failures (guardian) ---------------------------------------------------------------


def collect_node_failures(state: RunState) -> list[NodeFailure]:
    """Return the run's failures that count as evidence against a node.

    An uncertain failure counts only after its group has trained on other nodes, because a script may fail on every
    node.
    """
    failures = []
    for failure in state.nodes.failures:
        if failure.is_certain or _has_trained_elsewhere(state, failure):
            failures.append(failure)

    for incident in state.incidents:
        is_node_fault = incident.cause in NODE_CAUSES and not incident.is_drill
        if is_node_fault and incident.host and incident.replica is not None:
            failure = NodeFailure(
                node=incident.host,
                t=incident.opened_at,
                why=incident.cause.value,
                replica=incident.replica,
                is_certain=True,
            )
            failures.append(failure)
    return failures


def _has_trained_elsewhere(state: RunState, failure: NodeFailure) -> bool:
    group = state.group(failure.replica)
    return failure.node not in group.nodes and (group.latest_attempt.last_commit or 0.0) > failure.t


class NodeFailureLog:
    """Keeps a run's node failures in a JSON file, which later submissions read to detect bad nodes."""

    def __init__(self, run: RunDir) -> None:
        self._path = run.node_failures
        self._written = list(_read_failures(self._path))

    def run_once(self, state: RunState) -> None:
        """Record the run's new node failures.

        Later events in the run retract a recorded failure only if they show that it was a drill.
        """
        drills = {(incident.replica, incident.opened_at) for incident in state.incidents if incident.is_drill}
        kept = [failure for failure in self._written if (failure.replica, failure.t) not in drills]
        failures = sorted({*kept, *collect_node_failures(state)}, key=lambda failure: failure.t)[-MAX_FAILURES_STORED:]
        if failures == self._written:
            return
        self._path.parent.mkdir(exist_ok=True)
        records = [asdict(failure) for failure in failures]
        write_atomic(self._path, json.dumps({"failures": records}, indent=2) + "\n")
        self._written = failures


def _read_failures(path: Path) -> Iterator[NodeFailure]:
    """Yield a run's recorded failures, ignoring errors because it may be another user's."""
    with ignore_errors(KitError, TypeError):
        for fields in (read_json(path) or {}).get("failures", ()):
            yield NodeFailure(**fields)


# -- Reading failures (submit and doctor) --------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class BadNode:
    """A node that failed repeatedly, in one run or across several."""

    name: str
    score: float
    """Weighted failure count. Older failures weigh less, and several in one run on one day count once."""
    recent_failures: tuple[str, ...]
    """Descriptions of the latest failures, to pass on to an administrator."""
    repair_marker: Path

    def __str__(self) -> str:
        return f"{self.name} fails often: {'; '.join(self.recent_failures)}"


def find_bad_nodes(outputs: Outputs, now: float | None = None) -> list[BadNode]:
    """Return the nodes that failed repeatedly across all runs, worst first."""
    now = time.time() if now is None else now
    by_node: dict[str, list[tuple[float, str, str]]] = {}
    for path in sorted(outputs.nodes.glob("tft-*.json")):
        for failure in _read_failures(path):
            if now - failure.t < RETENTION_DAYS * DAY_SECONDS:
                by_node.setdefault(failure.node, []).append((failure.t, path.stem, failure.why))

    bad = []
    for name, failures in by_node.items():
        repaired = outputs.nodes / f"{name}{REPAIRED_SUFFIX}"
        since = repaired.stat().st_mtime if repaired.exists() else 0.0
        counted = sorted((t, run, why) for t, run, why in failures if t > since)
        days = {(run, int((now - t) / DAY_SECONDS)) for t, run, _ in counted}
        score = sum(0.5 ** (day / HALF_LIFE_DAYS) for _, day in days)
        if score >= BAD_SCORE_THRESHOLD:
            descriptions = tuple(
                f"{time.strftime('%Y-%m-%d %H:%M', time.localtime(t))} {why} ({run})"
                for t, run, why in counted[-MAX_FAILURES_SHOWN:]
            )
            bad.append(BadNode(name=name, score=score, recent_failures=descriptions, repair_marker=repaired))
    return sorted(bad, key=lambda node: (-node.score, node.name))
