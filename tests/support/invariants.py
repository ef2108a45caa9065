"""Check the invariants of ARCHITECTURE.md on the events of a built-in trainer, without the monitor's logic."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise

from launcher.common.events import Event, read_events
from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.run.directory import RunDir
from launcher.tracking.state.run_state import RunState
from launcher.tracking.watcher import load_run_state

#: Events do not show when a group can reach the lighthouse or is healthy, so the checks of a superseded quorum and of
#: progress allow this many seconds, which must exceed the longest injected fault.
PATIENCE_SECONDS = 180.0


def run_violations(run: RunDir, patience: float = PATIENCE_SECONDS) -> list[str]:
    """Read a run's events, and return a message for each violated invariant."""
    events = [event for path in sorted(run.path.glob("*.jsonl")) for event in read_events(path.read_bytes())]
    # The state is read last, so that it includes every rollback among the events.
    return violations(sorted(events, key=lambda event: event.t), load_run_state(run), patience)


def violations(events: Sequence[Event], state: RunState, patience: float) -> list[str]:
    commits = [
        event for event in events if event.kind == "commit" and event.get("committed") and event.get("quorum_id")
    ]
    first_commits: dict[int, Event] = {}
    for commit in commits:
        first_commits.setdefault(commit.get("quorum_id"), commit)
    return [
        *_superseded_quorums(commits, patience),
        *_different_weights(events),
        *(_quorums_behind_checkpoints(events, first_commits) if state.manifest.sync_every == 1 else ()),
        *_early_restarts_of_last_holders(events),
        *(f"no commit for {b.t - a.t:.0f} s" for a, b in pairwise(commits) if b.t - a.t > patience),
        *_unreported_rollbacks(events, state),
    ]


def _superseded_quorums(commits: Sequence[Event], patience: float) -> set[str]:
    superseded_at: dict[int, float] = {}
    latest, problems = 0, set()
    for commit in commits:
        quorum_id = commit.get("quorum_id")
        superseded_at |= dict.fromkeys(range(latest, quorum_id), commit.t)
        latest = max(latest, quorum_id)
        if commit.t - superseded_at.get(quorum_id, commit.t) > patience:
            problems.add(f"quorum {quorum_id} kept training after it was superseded")
    return problems


def _different_weights(events: Sequence[Event]) -> list[str]:
    hashes = defaultdict[tuple[int, int, int], set[str]](set)
    for event in events:
        if event.kind == "weights":
            hashes[event.get("quorum_id"), event.get("step"), event.get("rank")].add(event.get("hash"))
    return [
        f"quorum {key[0]} has different weights at step {key[1]}" for key, found in hashes.items() if len(found) > 1
    ]


def _quorums_behind_checkpoints(events: Sequence[Event], first_commits: dict[int, Event]) -> Iterator[str]:
    if any(event.kind == "damaged" and not event.get("what") for event in events):
        return  # The events do not show which checkpoints are intact.
    saved, formed = 0, set()
    for event in events:
        if event.kind == "checkpoint" and not event.get("problem"):
            saved = max(saved, event.get("step"))
        elif event.kind == "quorum" and (quorum_id := event.get("quorum_id")) not in formed:
            formed.add(quorum_id)
            if quorum_id in first_commits and first_commits[quorum_id].get("step") < saved:
                yield f"quorum {quorum_id} trained from behind the checkpoint of step {saved}"


def _early_restarts_of_last_holders(events: Sequence[Event]) -> Iterator[str]:
    holders: dict[int | None, Event] = {}
    for event in events:
        if event.kind == "commit" and event.get("committed"):
            holders[event.replica] = event
        elif event.kind in ("launch", "exit"):
            holders.pop(event.replica, None)
        elif event.kind == "action" and event.get("action") == "restart" and (own := holders.pop(event.replica, None)):
            is_last = all(other.get("step") < own.get("step") for other in holders.values())
            if is_last and event.t - own.t < HANG_TIMEOUT_SECONDS:
                yield f"the guardian restarted replica {event.replica}, the last holder, after {event.t - own.t:.0f} s"


def _unreported_rollbacks(events: Sequence[Event], state: RunState) -> Iterator[str]:
    formed = committed = latest_step = rollbacks = 0
    for event in events:
        if event.kind == "membership":
            formed = event.get("quorum_id")
        elif event.kind == "commit" and event.get("committed") and event.get("quorum_id", 0) >= formed:
            rollbacks += event.get("quorum_id", 0) > committed and event.get("step") < latest_step
            committed, latest_step = event.get("quorum_id", 0), event.get("step")
    if (reported := sum(incident.rollback is not None for incident in state.incidents)) < rollbacks:
        yield f"the monitor reported {reported} of {rollbacks} rollbacks"
