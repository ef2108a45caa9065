"""A group that leaves for its time limit or a move is not reported as lost, in whichever order the logs show it."""

from dataclasses import replace
from itertools import permutations

import pytest

from launcher.common.protocol.exit_causes import MOVES, TIME_IS_UP, Cause, Next
from launcher.tracking.logs.text_logs import EXTERNAL_PATTERNS, TextLogParser
from tests.support.events import add_event, add_quorum, apply_all, training_state


def log_requeue(state, t):
    line = b"slurmstepd: error: *** JOB 61 ON w1 CANCELLED AT 2026-11-20T14:09:00 DUE TO JOB REQUEUE ***\n"
    (event,) = TextLogParser(1, EXTERNAL_PATTERNS).read(line)
    return "".join(notice.text for notice in apply_all(state, [replace(event, t=t)]))


@pytest.mark.parametrize(("why", "cause"), [(TIME_IS_UP, Cause.TIME_LIMIT), (MOVES, Cause.MOVED)])
@pytest.mark.parametrize("order", list(permutations(["slurm", "quorum", "exit"])), ids="-".join)
def test_planned_departure_is_never_lost(why, cause, order):
    state = training_state()
    add_event(state, 110.5, "leaving", 1, attempt=1, why=why)
    add_event(state, 111.0, "leave", 1, attempt=1, step=20)
    fields = {"code": 75, "reason": why, "cause": cause.name, "next": Next.ELSEWHERE.value, "may_pass": True}
    actions = {
        "slurm": lambda t: log_requeue(state, t),
        "quorum": lambda t: add_quorum(state, t, 0, step=20),
        "exit": lambda t: add_event(state, t, "exit", 1, attempt=1, **fields),
    }
    notices = {name: actions[name](111.1 + number / 10) for number, name in enumerate(order)}

    assert notices["quorum"].endswith("replica 1 left")
    assert "lost" not in dict(state.timeline.activities[1]).values()
    assert state.unresolved_incident(1).cause is cause


def test_group_that_dies_before_its_planned_departure_is_lost():
    state = training_state()
    add_event(state, 110.5, "leaving", 1, attempt=1, why=TIME_IS_UP)
    assert add_quorum(state, 112.0, 0, step=20).endswith("replica 1 LOST")
