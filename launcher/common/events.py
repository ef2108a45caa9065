"""The event log of a run: append-only files with one JSON object per line.

Every event has `t` (Unix time) and `kind`. Events that a replica group writes also have `replica`, `attempt` and
`host`. The lists below give each kind with its other fields.

Lifecycle of a replica group:

- launch (nodes, task): an attempt started in this Slurm task
- start (rank, pid, begun): a process finished importing torch
- ready (rank): the model was built
- leaving (why): the launcher is about to make the group leave the run. Its node may be failing, in which case Slurm has
  the details
- leave (step): the group left the run on request, such as SIGTERM, after this step. `launcher run` omits `step`
- end (titan_step, or code and threads): a process finished training. `threads` lists the script's threads that Python
  still waits for
- exit (code, reason, cause, error, step, may_pass, next, why, node, output, finished, problem, is_mistake,
  needs_nodes): the attempt exited when the run had completed `step` steps. `reason` is a message for users, and `cause`
  is the name of a `Cause`. `error` is a signature that is the same whenever the same error recurs, and `is_mistake`
  means that it would recur on any node. `next` is the action taken, and `may_pass` is false if the group gave up.
  `finished` means that the last step was trained; `problem` then describes any failure of the script after that.
  `needs_nodes` is the only node count that can load the checkpoint
- hang (text, fault, rank, ranks, node, gpu, collective, line, file, stacks): the group hangs, and this rank is at
  fault. `gpu` is the GPU's index on its node
- held_up (as for hang, without stacks): the other ranks wait for this rank, repeatedly or for a long time. An empty
  `text` means that they no longer do
- grow (nodes): a torchrun command restarts to include these nodes, which became free
- fenced: an old attempt was shut out because a newer attempt of the group is running

Training:

- quorum (quorum_id, step): the group joined a new quorum
- heal (step, source): the group copied the training state from the group `source`
- healing (tries, stalled, retry_at, part, ended): a heal is running, or has `ended`. Every 30 s, `part` is the
  fraction that rank 0 has received. The other fields describe the group's heals since its latest successful one
  (`launcher/train/heal_backoff.py`)
- dropped_out (seconds): the group left the quorum by itself, because it had kept the others waiting for this long
- gathered (seconds): the group waited this long until all groups in the quorum had the state
- network (groups, transport, exchange, nccl_given_up, nccl_problem, overlap, overlap_given_up, overlap_problem,
  fallbacks): the groups agreed on a `transport` for gradients, `gloo` or `nccl`. `groups` is the number of groups.
  `exchange` is the time to exchange a part of the gradients, measured in micro-batches. `overlap` is `taken`, `off` or
  `given_up`, and records whether NCCL sends gradients during the backward pass. The `_problem` fields describe a
  failure as this rank saw it. `fallbacks` encodes the suspended transports (`launcher/common/transport.py`). The event
  is repeated every 500 steps
- commit (step, committed): a step was committed or failed. This `step` is one less than in `metrics` and `weights`.
  With torchtitan's own program, `step_offset` is the difference between `step` and torchft's step
- metrics (step, loss, grad_norm, lr, participants, tokens_per_second, busy_seconds, mfu, pid): training metrics.
  `busy_seconds` is the time per micro-batch. `pid` identifies a process that trains without torch
- batch (schedule): the sizes of all steps of a run whose batch is not fixed, including the step that starts now
  (`launcher/data/batch_schedule.py`). It replaces any earlier event, and is repeated in each quorum and every 500 steps
- validation (step, dataset, loss): the loss on a validation set
- weights (step, hash, seconds, delayed, sends): the hash of one process's weights. With 32 or more replica groups, it
  is not written after every step. Every 10 s, the event also has a breakdown of the step time (`seconds`), the time
  spent waiting for a CPU (`delayed`), and the bytes per second of the fastest connection to another node (`sends`)
- skipped (step, in_a_row, data): the optimizer update of this step was skipped because its gradient is not finite
- comparison (step, off): the groups stopped checking for silent data corruption; `off` is the reason
- progress (titan_step or joining): with `local-sgd` and `diloco`, a local step between two syncs
- busy (what, seconds): the group started a slow operation, and the others may have to wait up to `seconds`. The
  operation is a heal, a sync, a validation, a checkpoint, loading an image, the first micro-batch (which compiles the
  model), the `backoff` after failed heals, or one that a script names. An empty `what` means that it is complete
- error (error, unreached): why a step failed, and whether another group was unreachable. `process_group_abort` means
  that torchft aborted the connections between the groups
- gpu (gpu, slowed): why a GPU is throttled; sampled every 15 s
- xid (gpu, xid): the driver reported an error. Xid 45 is omitted, because it only means that a process exited while its
  GPU was busy

Checkpoints:

- checkpoint (step, problem): a checkpoint was written or, if `problem` is set, could not be written
- loaded (step): the group resumed from the checkpoint of this step
- damaged (problem, what): a checkpoint was unreadable, so the previous one is tried. If `what` is `state`, a healing
  group received corrupt state, which is sent again
- anew (step, checkpoint): a script trains from scratch although this checkpoint exists
- incomplete (what, place): the ranks exited while saving the path `what`, so it was moved to `place`
- copying (step, part, problem): a checkpoint is being uploaded to object storage, and `part` is the fraction done. If
  `problem` is set, the upload failed
- copied (step, address, bytes, seconds): a checkpoint upload is complete

Guardian, monitor and Slurm:

- action (action, why, exclude, cause): the guardian acted on the group. `cause` is `HANG` if Slurm had to stop the
  group because its launcher did not
- after_checkpoint (problem): the `--after-checkpoint` command failed
- on_alert (problem): the `--on-alert` command failed. An empty `problem` means that it works again
- queued (reason): Slurm requeued the group
- task_ended: the group's task ended while other tasks of the run's first array continued
- suspended: Slurm suspended the task of a lost group
- node (host, state, silent): Slurm reports a node as down or not responding
- finished: the run finished, but its final events were deleted. The monitor creates this event in memory only

User commands:

- resize (replicas), move (nodes), cancel (by), drill (does, loses): a user ran `scale`, `move`, `cancel` or `drill`

Lighthouse:

- listening (url, last): the lighthouse started
- membership (quorum_id, members, waited): a new quorum formed
- steps (steps, in_a_row, just_committed): the steps of all groups around a quorum change. With `just_committed`, the
  groups committed the previous step at this time; otherwise they did so earlier
- waiting (waited): the groups that the lighthouse is waiting for
- newest (steps): the latest steps of the groups

Derived by the monitor from text logs (`launcher/monitor/logs/text_logs.py`), in memory only:

- slurm_cancelled (due): Slurm cancelled the task, for the reason `due` if it gave one
- kill_request (text): the group received a torchft kill request
- out_of_memory (text): a process was killed for lack of memory
- rank_failed (exit_code): torchrun reported a failed rank
- exception (text): the log contains an exception or a fatal error
"""

from __future__ import annotations

import errno
import hashlib
import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, is_dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One entry of a run's event log: a time, a kind, the replica group, and fields that depend on the kind."""

    t: float
    """Unix time, in seconds."""
    kind: str
    replica: int | None = None
    fields: Mapping[str, Any] = field(default_factory=dict)

    def get(self, name: str, default: Any = None) -> Any:
        """Return an entry of `fields`, or ``default``. The time, kind and replica are not in `fields`."""
        return self.fields.get(name, default)


#: JSON has no non-finite numbers, so they are stored as these strings.
_NON_FINITE_STRINGS = ("NaN", "Infinity", "-Infinity")


def as_line(event: Event) -> str:
    """Serialize an event as a JSON line, rounding its time and turning non-finite or unsupported values into strings.

    The line includes the newline, and `parse_event` reads it back.
    """
    raw = {"t": round(event.t, 3), "kind": event.kind, "replica": event.replica, **event.fields}
    line = json.dumps(raw, default=_json_default, separators=(",", ":"))
    if "NaN" in line or "Infinity" in line:  # Not valid JSON, so quote them. `float` parses these strings.
        line = json.dumps(json.loads(line, parse_constant=str), separators=(",", ":"))
    return f"{line}\n"


def _json_default(value: Any) -> Any:
    """Convert a dataclass to a dict, and any other value that JSON does not support (from a script) to a string."""
    return asdict(value) if is_dataclass(value) and not isinstance(value, type) else str(value)


def append_events(path: Path, *events: Event) -> None:
    """Append events to a file. Raises OSError unless all of them were written."""
    lines = "".join(map(as_line, events)).encode()
    if append_lines(path, lines) < len(lines):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def append_lines(path: Path | str, lines: bytes) -> int:
    """Append lines to a file with a single write, and return the number of bytes written as complete lines.

    The write may be partial. The file is closed after each call, because a network file system only then shows the new
    data to other nodes.
    """
    with open(path, "ab", buffering=0) as file:
        written = file.write(lines)
    return lines.rfind(b"\n", 0, written) + 1


#: The start of every event. It cannot occur inside a string value, where quotes are escaped.
_EVENT_PREFIX = b'{"t":'
#: The end of a successful commit event.
_COMMITTED_SUFFIX = b'"committed":true}'
#: Matches the events to skip when reading history: GPU samples, and most `weights` events. The `weights` of every 100th
#: step are kept, and so are those with a step time breakdown that fall in the first 20 s of each 1000 s.
_STALE = re.compile(
    rb'\{"t":(?!\d{7}0[01]\d[.,].*"seconds":)[\d.]+,"kind":"(?:gpu"|weights".*"step":\d*(?:[1-9]\d|\d[1-9]),)'
)
#: Matches the events, other than commits, that a replica group writes during normal training.
_ROUTINE_EVENT = re.compile(rb'\{"t":[\d.]+,"kind":"(?:metrics|weights)"')
#: In an uninterrupted sequence of commits, keep this many at each end, and every Nth in between. That is enough to
#: measure the step time and the pause that followed.
_EDGE_COMMITS, _COMMIT_STRIDE = 3, 20
#: The commits on both sides of a gap of more than this many median steps are kept too, because the gap is lost time.
_PAUSE_STEPS = 2.0
_EVENT_TIME = re.compile(rb'\{"t":(\d+\.?\d*),')


def read_events(block: bytes, *, is_past: bool = False) -> Iterator[Event]:
    """Yield the events in a block of complete log lines, skipping invalid lines.

    Set ``is_past`` when reading history, to also skip GPU samples and most ``weights`` and ``commit`` events. These no
    longer matter, and a long run has hundreds of millions of them.
    """
    lines = block.splitlines()
    yield from filter(None, map(parse_event, _downsample_history(lines) if is_past else lines))


def _downsample_history(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Drop GPU samples, most weight hashes, and most commits in the middle of each uninterrupted sequence."""
    kept: list[bytes] = []
    streak: list[int] = []  # Indices in ``kept`` of the commits since the last non-routine event.
    for line in [*lines, b""]:
        if _STALE.match(line) and line.rfind(_EVENT_PREFIX) == 0:
            continue

        if line.endswith(_COMMITTED_SUFFIX):
            streak.append(len(kept))
        elif not _ROUTINE_EVENT.match(line):
            for position in _redundant_commits([kept[index] for index in streak]):
                kept[streak[position]] = b""
            streak = []
        kept.append(line)
    return filter(None, kept)


def _redundant_commits(commits: Sequence[bytes]) -> Iterator[int]:
    """Yield the positions of the consecutive commit lines that are not required to measure step times and pauses."""
    if len(commits) <= 2 * _EDGE_COMMITS:
        return
    times = [float(match[1]) if (match := _EVENT_TIME.match(line)) else 0.0 for line in commits]
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    longest_step = _PAUSE_STEPS * sorted(gaps)[len(gaps) // 2]
    for number, position in enumerate(range(_EDGE_COMMITS, len(commits) - _EDGE_COMMITS), 1):
        if number % _COMMIT_STRIDE and gaps[position - 1] <= longest_step >= gaps[position]:
            yield position


def parse_event(line: bytes) -> Event | None:
    """Return the event on a log line, or None if the line contains no valid event.

    A full disk can truncate an event. The next event, from any writer, then continues on the same line, and this last
    event on the line is returned.
    """
    event = _parse(line)
    if event is None and (start := line.rfind(_EVENT_PREFIX)) > 0:
        event = _parse(line[start:])
    return event


def _parse(line: bytes) -> Event | None:
    """Parse a line that consists of exactly one event, or return None if it is invalid."""
    try:
        raw = json.loads(line)
        t, kind, replica = float(raw.pop("t")), str(raw.pop("kind")), raw.pop("replica", None)
        replica = None if replica is None else int(replica)
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    if b'"NaN"' in line or b'Infinity"' in line:  # Restore the non-finite numbers that `as_line` quoted.
        raw = {name: float(value) if value in _NON_FINITE_STRINGS else value for name, value in raw.items()}
    return Event(t=t, kind=kind, replica=replica, fields=raw)


def fingerprint(hashes: Iterable[str]) -> str:
    """Combine the hashes in the ``weights`` events of all ranks, in rank order, into a fingerprint of the model."""
    return hashlib.blake2b(" ".join(hashes).encode(), digest_size=8).hexdigest()


def node_events_path(first: Path, node: int) -> Path:
    """Return the event log path for one node of a replica group, given the path ``first`` for its node 0."""
    if node == 0:
        return first
    return first.with_name(f"{first.name.removesuffix('.events.jsonl')}.node-{node}.events.jsonl")
