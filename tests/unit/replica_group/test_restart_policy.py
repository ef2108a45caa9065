"""Tests of the decision after a failure: restart in place, requeue on another node, or give up."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import pytest

from launcher.common.events import Event
from launcher.common.protocol.exit_causes import Cause, Next
from launcher.guardian.replacements import STUCK_TASK_TIMEOUT_SECONDS
from launcher.replica_group.attempt_progress import highest_trained_step, steps_done
from launcher.replica_group.restart_policy import NODE_FAILURE_WINDOW_SECONDS, Decision, FailureRecord, decide

#: Progress events of a group that uses a semi-sync method.
JOIN_EVENT = Event(t=0.0, kind="progress", fields={"joining": True})
LOCAL_STEP_EVENT = Event(t=0.0, kind="progress", fields={"titan_step": 1})


def commit(step: int, *, committed: bool = True) -> Event:
    return Event(t=0.0, kind="commit", fields={"step": step, "committed": committed})


def failure_record(
    t: float = 0.0,
    *,
    step: int = 9,
    highest_trained_step: int = 9,
    host: str = "w0",
    cause: Cause = Cause.CRASH,
    error_signature: str = "",
) -> FailureRecord:
    return FailureRecord(
        t=t,
        host=host,
        cause=cause,
        step=step,
        highest_trained_step=highest_trained_step,
        error_signature=error_signature,
    )


def decision_after(
    *failures: FailureRecord, restarts: int = 3, requeues: int = 10, run_has_trained: bool = True
) -> Decision:
    """Decide on each failure in turn, and return the decision for the last one."""
    history: list[FailureRecord] = []
    for failure in failures:
        decision = decide(history, failure, restarts, requeues, run_has_trained=run_has_trained)
        history.append(replace(failure, next=decision.next))
    return decision


def actions_until_given_up(
    fail: Callable[[int, str], FailureRecord], *, restarts: int = 3, requeues: int = 10, has_other_nodes: bool = True
) -> list[Next]:
    """Return the next action after each failure, until the group is given up.

    ``fail`` returns the failure for an attempt number and a node.
    """
    history: list[FailureRecord] = []
    moves = 0
    while not history or history[-1].next is not Next.NEVER:
        failure = fail(len(history), f"w{moves}")
        decision = decide(history, failure, restarts, requeues, has_other_nodes=has_other_nodes)
        history.append(replace(failure, next=decision.next))
        moves += decision.next is Next.ELSEWHERE
        assert len(history) < 100, "the group is never given up"
    return [failure.next for failure in history if failure.next]


def test_failing_step_gets_five_attempts_unless_the_restarts_fail_before_they_reach_it() -> None:
    assert len(actions_until_given_up(lambda number, host: failure_record(host=host))) == 5
    actions = actions_until_given_up(lambda number, host: failure_record(host=host, step=0 if number else 9))
    assert actions.count(Next.ELSEWHERE) == 10


def test_environment_error_gives_up_group_if_run_never_trained_and_requeues_it_otherwise() -> None:
    """If other groups have trained, the environment works on some nodes."""
    failure = failure_record(step=0, highest_trained_step=0, cause=Cause.ENVIRONMENT)
    assert decision_after(failure, run_has_trained=False).next is Next.NEVER
    assert decision_after(failure, run_has_trained=True).next is Next.ELSEWHERE


def test_argument_error_gives_up_group_if_run_never_trained_and_restarts_it_in_place_otherwise() -> None:
    """Once the run has trained, its arguments are valid, so the script rejected something else."""
    failure = failure_record(step=0, highest_trained_step=0, cause=Cause.ARGUMENTS)
    assert decision_after(failure, run_has_trained=False).next is Next.NEVER
    assert decision_after(failure, run_has_trained=True).next is Next.HERE


@pytest.mark.parametrize(
    ("has_other_nodes", "expected"),
    [(True, [Next.HERE] * 3 + [Next.ELSEWHERE, Next.NEVER]), (False, [Next.HERE] * 2 + [Next.NEVER])],
)
def test_repeated_error_gives_up_group_on_second_node_or_after_three_attempts_on_only_node(
    has_other_nodes: bool, expected: list[Next]
) -> None:
    """With only one node, three attempts suffice. Each attempt fails before it reaches the latest step again."""

    def fail(number: int, node: str) -> FailureRecord:
        return failure_record(60.0 * number, step=0, host=node, error_signature="KeyError at train.py:7")

    assert actions_until_given_up(fail, has_other_nodes=has_other_nodes) == expected


def test_repeated_error_gives_up_group_only_if_consecutive_and_without_progress() -> None:
    def next_action(*mistakes: str, highest_trained_step: int = 9) -> Next:
        failures = [
            failure_record(60.0 * number, step=0, highest_trained_step=9, error_signature=mistake)
            for number, mistake in enumerate(mistakes)
        ]
        history = [replace(failure, next=Next.HERE) for failure in failures[:-1]]
        return decide(
            history, replace(failures[-1], highest_trained_step=highest_trained_step), 9, 9, has_other_nodes=False
        ).next

    assert next_action("a", "a", "a") is Next.NEVER
    assert next_action("a", "a", "a", highest_trained_step=10) is Next.HERE
    assert next_action("a", "b", "a") is next_action("a", "a", "") is next_action("", "", "") is Next.HERE


def test_step_that_always_fails_gives_up_group_after_one_requeue() -> None:
    """Each attempt repeats some steps from a checkpoint, which does not count as progress."""
    actions = actions_until_given_up(lambda number, node: failure_record(number * 3000.0, host=node))
    assert actions == [Next.HERE] * 3 + [Next.ELSEWHERE, Next.NEVER]


def test_group_that_fails_before_regaining_its_highest_step_uses_all_requeues_before_it_is_given_up() -> None:
    """The cause may be a network outage, but the number of retries is still limited."""
    actions = actions_until_given_up(
        lambda number, node: failure_record(number * 60.0, step=0 if number else 9, host=node)
    )
    assert actions == ([Next.HERE] * 3 + [Next.ELSEWHERE]) * 10 + [Next.HERE] * 3 + [Next.NEVER]


def test_group_that_keeps_failing_while_others_progress_moves_to_another_node() -> None:
    healed = [failure_record(number * 3000.0, step=100 * number, highest_trained_step=9) for number in range(1, 6)]
    assert [decision_after(*healed[:number]).next for number in (3, 4)] == [Next.HERE, Next.ELSEWHERE]
    assert decision_after(*healed[:4], replace(healed[4], host="w1")).next is Next.HERE, (
        "the group restarts in place on its new node"
    )


def test_progressing_group_restarts_without_backoff_and_moves_after_restart_limit() -> None:
    failures = [failure_record(10.0 * number, step=number, highest_trained_step=number) for number in range(1, 5)]
    assert (decision_after(*failures[:3]).next, decision_after(*failures[:3]).pause) == (Next.HERE, 0.0)
    assert decision_after(*failures).next is Next.ELSEWHERE
    assert (
        decision_after(*failures, failure_record(50.0 + NODE_FAILURE_WINDOW_SECONDS, highest_trained_step=10)).next
        is Next.HERE
    ), "old failures do not count"


def test_group_is_given_up_instead_of_requeued_at_restart_limit_if_run_never_trained() -> None:
    failures = [failure_record(float(t), step=0, highest_trained_step=0) for t in range(4)]
    assert decision_after(*failures[:3], run_has_trained=False).next is Next.HERE, (
        "the cause may be a transient file system error"
    )
    assert decision_after(*failures, run_has_trained=False).next is Next.NEVER
    assert decision_after(*failures, run_has_trained=True).next is Next.ELSEWHERE


def test_resumed_run_that_never_completes_a_step_is_given_up_not_requeued() -> None:
    failures = [failure_record(float(t), step=5000, highest_trained_step=0) for t in range(4)]
    assert decision_after(*failures, run_has_trained=False).next is Next.NEVER


def test_divergence_gives_up_group_but_non_finite_step_restarts_it_in_place() -> None:
    assert decision_after(failure_record(cause=Cause.DIVERGES)).next is Next.NEVER
    assert decision_after(failure_record(cause=Cause.NOT_FINITE)).next is Next.HERE, (
        "with a semi-sync method, the restart repeats the step"
    )


def test_restart_backoff_grows_without_progress() -> None:
    failures = [failure_record(float(t)) for t in range(5)]
    assert [decision_after(*failures[:number], restarts=9).pause for number in range(1, 6)] == [
        0.0,
        2.0,
        10.0,
        30.0,
        30.0,
    ]


def test_unhealthy_node_requeues_group_at_once_and_gives_it_up_at_requeue_limit() -> None:
    def unfit(number: int, node: str) -> FailureRecord:
        return failure_record(float(number), step=0, highest_trained_step=0, host=node, cause=Cause.UNFIT_NODE)

    assert actions_until_given_up(unfit, requeues=2) == [Next.ELSEWHERE] * 2 + [Next.NEVER], (
        "the health check itself may be wrong, so requeues are limited"
    )
    assert decision_after(unfit(0, "w0"), run_has_trained=False).next is Next.ELSEWHERE


def test_group_leaves_node_that_turns_unhealthy_after_a_crash_without_the_long_backoff() -> None:
    decision = decision_after(failure_record(), failure_record(10.0, cause=Cause.UNFIT_NODE))
    assert (decision.next, decision.pause) == (Next.ELSEWHERE, 2.0)


def test_second_failure_on_same_unhealthy_node_gets_one_minute_backoff() -> None:
    first, other, again = (
        failure_record(t, step=0, host=host, cause=Cause.UNFIT_NODE)
        for t, host in ((0.0, "w0"), (20.0, "w1"), (40.0, "w0"))
    )
    assert [
        decision_after(first).pause,
        decision_after(first, other).pause,
        decision_after(first, other, again).pause,
    ] == [0.0, 2.0, 60.0]


# -- Progress derived from a group's events ---------------------------------------------------


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([JOIN_EVENT, commit(6)], 0),
        ([JOIN_EVENT, commit(6), LOCAL_STEP_EVENT], 0),
        ([JOIN_EVENT, commit(6), LOCAL_STEP_EVENT, commit(7)], 8),
        ([commit(6), commit(4)], 7),
        ([commit(6, committed=False)], 0),
    ],
)
def test_highest_trained_step_ignores_failed_commits_and_commit_with_which_group_joins(
    events: list[Event], expected: int
) -> None:
    """The commit with which a group joins the others does not count."""
    assert highest_trained_step(events) == expected


@pytest.mark.parametrize(("tries", "expected"), [(3, 0), (0, 40)])
def test_group_whose_heal_failed_has_not_reached_the_step_of_its_quorum(tries: int, expected: int) -> None:
    quorum = Event(t=0.0, kind="quorum", fields={"step": 40})
    heal = Event(t=1.0, kind="healing", fields={"tries": tries, "stalled": 0.0, "retry_at": 0.0})
    assert steps_done([quorum, heal, quorum]) == expected


def test_steps_done_includes_step_reached_by_quorum_heal_or_checkpoint_load() -> None:
    joined = [Event(t=0.0, kind=kind, fields={"step": 40}) for kind in ("quorum", "heal", "loaded")]
    assert [steps_done([event]) for event in joined] == [40, 40, 40]
    assert steps_done([*joined, commit(40), commit(41, committed=False)]) == 41
    assert steps_done([Event(t=0.0, kind="quorum", fields={"step": 0})]) == 0


def test_failure_after_node_count_change_requeues_with_previous_count_instead_of_giving_up() -> None:
    """The run would otherwise be given up."""
    mistake = failure_record(step=0, error_signature="RuntimeError at load.py:7")
    assert decision_after(replace(mistake, checkpoint_nodes=8)) == Decision(
        next=Next.ELSEWHERE, why="the checkpoint was saved on 8 nodes and may need the same number to load", nodes=8
    )
    fatal = failure_record(step=0, cause=Cause.GROUPS_APART)
    assert (decision_after(fatal).next, decision_after(replace(fatal, checkpoint_nodes=8)).nodes) == (Next.NEVER, 8)

    crash = failure_record(step=0)
    assert decision_after(replace(crash, checkpoint_nodes=8)).next is Next.HERE, (
        "the crash may be transient, and eight nodes may not be free for days"
    )
    assert decision_after(*[replace(crash, checkpoint_nodes=8)] * 4).nodes == 8
    assert decision_after(replace(mistake, checkpoint_nodes=8), mistake).next is Next.NEVER, (
        "the error also occurs with the previous node count"
    )


# -- Outages ----------------------------------------------------------------------------------


def pauses_during_outage(queue_seconds: float, **facts: bool) -> list[float]:
    """Return the pause before each requeue while the health check fails on every node."""
    history: list[FailureRecord] = []
    t = 0.0
    while True:
        failure = failure_record(t, step=0, host=f"w{len(history)}", cause=Cause.UNFIT_NODE)
        decision = decide(history, failure, 3, 10, **facts)
        if decision.next is Next.NEVER:
            return [later.t - earlier.t - queue_seconds for earlier, later in pairwise([*history, failure])]
        history.append(replace(failure, next=decision.next))
        t += decision.pause + queue_seconds


@pytest.mark.parametrize("queue_seconds", [1.0, 10.0, 125.0])
def test_ten_requeues_outlast_an_outage_of_half_an_hour_and_the_first_three_are_quick(queue_seconds: float) -> None:
    pauses = pauses_during_outage(queue_seconds)
    assert len(pauses) == 10
    assert pauses[:3] == [0.0, 2.0, 10.0]
    assert sum(pauses) + 10 * queue_seconds > 1800
    assert max(pauses) < STUCK_TASK_TIMEOUT_SECONDS


@pytest.mark.parametrize(
    ("queue_seconds", "facts"), [(1.0, {"run_has_trained": False}), (1.0, {"has_other_nodes": False}), (600.0, {})]
)
def test_requeues_are_not_spaced_out_for_a_new_run_a_local_run_or_a_long_queue(queue_seconds, facts) -> None:
    assert max(pauses_during_outage(queue_seconds, **facts)) == 30.0
