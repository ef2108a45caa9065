"""Asks the launchers of a live run what their ranks do (`launcher/mailbox.py`)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from launcher.common.errors import LAUNCHER, BlindError, KitError
from launcher.mailbox import query_groups
from launcher.monitor.state.culprits import StackSummary, parse_stacks
from launcher.monitor.watcher import load_run_state
from launcher.run import RunDir

#: Seconds for a launcher to answer: it looks for questions once a second.
RESPONSE_TIMEOUT_SECONDS = 15.0
#: Seconds for a rank to write a profile: for each second of it, and beside that.
PROFILE_TIMEOUT_FACTOR, PROFILE_TIMEOUT_BASE_SECONDS = 10.0, 60.0


def request_stacks(run: RunDir, replica: int | None, *, full: bool) -> Iterator[str]:
    """What every rank of a run, or of only one replica group, does: those in the same line as one. ``full``: with the
    whole stack of one of them."""
    replicas = _active_replicas(run) if replica is None else [replica]
    answers = query_groups(run, {"do": "stacks"}, replicas, RESPONSE_TIMEOUT_SECONDS)
    if not answers:
        raise BlindError(f"no launcher of {run.name} answers: `{LAUNCHER} monitor --once` says how the run stands")

    yield from _format_stacks_by_line(answers, full=full)
    for replica in sorted(replica for replica, answer in answers.items() if not answer):
        yield f"{'starting':<24} replica {replica}: its ranks do not run yet"
    for replica in sorted({*replicas} - {*answers}):
        yield f"{'no answer':<24} replica {replica}: it starts, or has ended, or its node does not answer"


def _active_replicas(run: RunDir) -> list[int]:
    """Replica groups that have started, but for those that have ended: a run may have had more groups once."""
    starts = {replica: group.latest_attempt for replica, group in load_run_state(run).groups.items()}
    ended = {replica for replica, start in starts.items() if start.has_ended and not start.restarts_in_place}
    return sorted({int(path.name.removesuffix(".lease")) for path in run.groups.glob("*.lease")} - ended)


def _format_stacks_by_line(answers: Mapping[int, Any], *, full: bool) -> Iterator[str]:
    """Each line of code with the ranks that are there, of all replica groups."""
    same = defaultdict[tuple[str, str], list[tuple[int, StackSummary]]](list)
    for replica in sorted(answers):
        for stack in parse_stacks(answers[replica]):
            same[stack.line, stack.trouble].append((replica, stack))

    for (line, trouble), stacks_there in same.items():
        who = "; ".join(f"replica {replica} {stack.who}" for replica, stack in stacks_there)
        yield f"{line or trouble or 'unknown':<24} {who}"
        if full:
            _, first = stacks_there[0]
            yield from (f"    {frame}" for frame in first.lines)


def request_profile(run: RunDir, replica: int, rank: int, seconds: float) -> str:
    """Have a rank write what it does for some seconds, to a file that Perfetto opens; returns its path."""
    question = {"do": "profile", "rank": rank, "seconds": seconds}
    answers = query_groups(run, question, [replica], PROFILE_TIMEOUT_FACTOR * seconds + PROFILE_TIMEOUT_BASE_SECONDS)
    if replica not in answers:
        raise BlindError(f"the launcher of replica {replica} does not answer: `{LAUNCHER} monitor --once` says why")
    if problem := answers[replica]["problem"]:
        raise KitError(problem)
    return str(answers[replica]["path"])
