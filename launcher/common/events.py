"""What happens in a run, as events: one line of JSON each, in files that only grow.

Each kind, with its fields and what has happened. All have `t` (Unix seconds), and those of a replica group also
`replica`, `attempt` (number of the start) and `host`:

- launch (nodes): a replica group starts
- start (rank, pid, begun): a process has loaded torch
- ready (rank): the model is built
- quorum (quorum_id, step): the group has joined a new quorum
- heal (step, source): it has copied the state of the group `source`
- gathered (seconds): it has waited until all groups of the quorum had the state
- network (groups, transport, exchange, nccl_given_up, nccl_problem, overlap, overlap_given_up, overlap_problem): the
  groups have agreed how to exchange gradients: over `gloo` or `nccl`. `groups` is how many do so. `exchange` is the
  time for a part of them, in micro-batches. `overlap` says whether NCCL sends them during the backward pass: `taken`,
  `off` or `given_up`. The problems are what this rank knows of a failure
- commit (step, committed): a step was committed, or has failed. This `step` is one less than that of `metrics` and
  `weights`. With torchtitan's own program, `step_offset` is the difference between `step` and torchft's step
- metrics (step, loss, grad_norm, lr, participants, tokens_per_second, busy_seconds, mfu, pid): figures of the training.
  `busy_seconds`: time for one micro-batch. `pid`: the process, if it trains without torch
- validation (step, dataset, loss): loss of a validation set
- weights (step, hash, seconds, delayed, sends): hash of the weights of a process. With 32 replica groups or more, not
  after every step. Every 10 s also what the time of a step has gone into, for how many seconds of it other processes
  had the processors, and bytes per second of the fastest connection to another node
- skipped (step, in_a_row, data): the optimizer update of this step was skipped because its gradient is not finite
- comparison (step, off): the groups no longer check for silent data corruption, and why
- progress (titan_step or joining): with `local-sgd` and `diloco`: a step between two syncs
- checkpoint (step, problem): a checkpoint was written. With a `problem`, it was not
- loaded (step): the group resumes from the checkpoint of this step
- damaged (problem, what): a checkpoint could not be read, and the one before it is tried. With `state`: a group that
  heals did not get it whole, and it is sent again
- anew (step, checkpoint): a script trains from scratch, though there is this checkpoint
- copying (step, part, problem): a checkpoint is being copied to object storage; `part` is from 0 to 1. With a
  `problem`, that has failed
- copied (step, address, bytes, seconds): object storage has all of a checkpoint
- after_checkpoint (problem): the command of `--after-checkpoint` has failed
- on_alert (problem): the command of `--on-alert` has failed. With an empty `problem`, it works again
- busy (what, seconds): the others may have to wait for so long: a heal, a sync, a validation, a checkpoint, or the
  first micro-batch, for which a model is compiled. With an empty `what`, it is over
- error (error, unreached): why a step has failed, and whether that is because another group does not answer. With
  `process_group_abort`, torchft has ended the connections between the groups
- gpu (gpu, slowed): why a GPU is slower than it could be, every 15 s
- xid (gpu, xid): the driver has reported an error. (Not 45: that only says that a process has ended while its GPU
  computed)
- leaving (why): the launcher is to have the group leave: its node may be lost, and Slurm knows more
- leave (step): the group left the run after this step, because it got SIGTERM
- end (titan_step, or code and threads): a process has finished the training. `threads` are those of a script for
  which Python waits then
- exit (code, reason, cause, error, step, may_pass, next, why, node, output, finished, problem, is_mistake,
  needs_nodes): the group has ended, when so many steps of the run were done; with `finished`, after the last one, and
  `problem` is what has happened to its script after its end. `reason` says it in words, `cause` for programs. `error`
  is equal if the same error comes again, and with `is_mistake`, it would come on any node. `next` says what follows.
  `may_pass` is false if the group is given up. `needs_nodes`: its checkpoint can be read on this number of nodes only
- hang (text, fault, rank, ranks, node, gpu, collective, line, file, stacks): the group hangs, and this rank is to
  blame. `gpu` is its number on the node
- held_up (the same without stacks): the other ranks wait for this one, again and again or for long. With an empty
  `text`, that is over
- grow (nodes): a torchrun command starts again, because these nodes are free, too
- fenced: an old copy of the group was shut out, because a newer one runs
- action (action, why, exclude, cause): the guardian has done something for the group. `cause` is `HANG` if Slurm had
  to end it, because its launcher did not
- queued (reason): Slurm has put the group back into its queue
- suspended: Slurm has suspended the task of a group that is lost
- node (host, state, silent): Slurm says that a node is down, or does not answer
- resize, move, cancel, drill (replicas, nodes, by, does and loses): a person has used `scale`, `move`, `cancel` or
  `drill`
- membership (quorum_id, members, waited): lighthouse: there is a new quorum
- steps (steps, in_a_row, just_committed): lighthouse: steps of all groups, around a change of the quorum. With
  `just_committed`, they have committed the step before at this time, and otherwise some time earlier
- listening (url, last): lighthouse: it has started
- waiting, newest (waited, steps): lighthouse: which groups it waits for, and their newest steps
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, is_dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    t: float
    """Unix seconds."""
    kind: str
    replica: int | None = None
    fields: Mapping[str, Any] = field(default_factory=dict)

    def get(self, name: str, default: Any = None) -> Any:
        return self.fields.get(name, default)


#: Numbers that are written as text.
_NON_FINITE_STRINGS = ("NaN", "Infinity", "-Infinity")


def as_line(event: Event) -> str:
    """An event as a line of a file. `parse_event` reads it again."""
    raw = {"t": round(event.t, 3), "kind": event.kind, "replica": event.replica, **event.fields}
    line = json.dumps(raw, default=_json_default, separators=(",", ":"))
    if "NaN" in line or "Infinity" in line:  # JSON has no such numbers, and no text for `float` is lost
        line = json.dumps(json.loads(line, parse_constant=str), separators=(",", ":"))
    return f"{line}\n"


def _json_default(value: Any) -> Any:
    """What JSON does not know: our own dataclasses, and whatever a script tells of itself."""
    return asdict(value) if is_dataclass(value) and not isinstance(value, type) else str(value)


def append_events(path: Path, *events: Event) -> None:
    """Add events to a file. Raises OSError if not all of them could be written."""
    lines = "".join(map(as_line, events)).encode()
    if append_lines(path, lines) < len(lines):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def append_lines(path: Path | str, lines: bytes) -> int:
    """Add lines to a file, and close it: a network file system shows them to others then. Returns how many bytes of
    whole lines were written."""
    with open(path, "ab", buffering=0) as file:
        written = file.write(lines)
    return lines.rfind(b"\n", 0, written) + 1


#: Every event begins so. In a text of an event, quotes have backslashes.
_EVENT_PREFIX = b'{"t":'
#: So ends a commit that has not failed.
_COMMITTED_SUFFIX = b'"committed":true}'
#: Samples of GPUs, and weights except those of each hundredth step, and those that say where the time goes: of these,
#: 20 s of each 1000 s are enough.
_STALE = re.compile(
    rb'\{"t":(?!\d{7}0[01]\d[.,].*"seconds":)[\d.]+,"kind":"(?:gpu"|weights".*"step":\d*(?:[1-9]\d|\d[1-9]),)'
)
#: What a replica group tells while nothing happens, beside its commits.
_ROUTINE_EVENT = re.compile(rb'\{"t":[\d.]+,"kind":"(?:metrics|weights)"')
#: Commits that are read at each end of an unbroken row, and one of so many between them. They tell how long a step
#: takes, and how long the pause after them was.
_EDGE_COMMITS, _COMMIT_STRIDE = 3, 20


def read_events(block: bytes, *, is_past: bool = False) -> Iterator[Event]:
    """Events that this kit has written, in whole lines. ``is_past`` leaves out events that mean nothing any more: a
    long run has hundreds of millions of them."""
    lines = block.splitlines()
    yield from filter(None, map(parse_event, _downsample_history(lines) if is_past else lines))


def _downsample_history(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Lines without what is stale, and without commits in the middle of an unbroken row."""
    kept: list[bytes] = []
    row: list[int] = []  # where in ``kept`` the commits are since something else has happened
    for line in [*lines, b""]:
        if _STALE.match(line) and line.rfind(_EVENT_PREFIX) == 0:
            continue

        if line.endswith(_COMMITTED_SUFFIX):
            row.append(len(kept))
        elif not _ROUTINE_EVENT.match(line):
            for number, middle in enumerate(row[_EDGE_COMMITS:-_EDGE_COMMITS], 1):
                if number % _COMMIT_STRIDE:
                    kept[middle] = b""
            row = []
        kept.append(line)
    return filter(None, kept)


def parse_event(line: bytes) -> Event | None:
    """The event that a line tells; None if it tells none.

    A full disk cuts off an event in the middle. The next one, of whoever writes it, then follows on the same line.
    """
    event = _parse(line)
    if event is None and (begin := line.rfind(_EVENT_PREFIX)) > 0:
        event = _parse(line[begin:])
    return event


def _parse(line: bytes) -> Event | None:
    try:
        raw = json.loads(line)
        t, kind, replica = float(raw.pop("t")), str(raw.pop("kind")), raw.pop("replica", None)
        replica = None if replica is None else int(replica)
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    if b'"NaN"' in line or b'Infinity"' in line:  # JSON has no such numbers (`as_line`)
        raw = {name: float(value) if value in _NON_FINITE_STRINGS else value for name, value in raw.items()}
    return Event(t=t, kind=kind, replica=replica, fields=raw)


def fingerprint(hashes: Iterable[str]) -> str:
    """One fingerprint of the whole model, from the hashes in the ``weights`` events of all ranks, in their order."""
    return hashlib.blake2b(" ".join(hashes).encode(), digest_size=8).hexdigest()


def node_events_path(first: Path, node: int) -> Path:
    """Structured events of another node of the replica group whose first node writes ``first``."""
    if node == 0:
        return first
    return first.with_name(f"{first.name.removesuffix('.events.jsonl')}.node-{node}.events.jsonl")
