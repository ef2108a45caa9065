"""What comes after a failure: in place, another node, or the end."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from launcher.common.events import Event
from launcher.common.exit_causes import Cause, Next
from launcher.recovery.restarts import (
    NODE_FAILURE_WINDOW_SECONDS,
    Decision,
    FailureRecord,
    decide,
    highest_trained_step,
    steps_done,
)

#: What a group with a semi-sync method tells.
JOINS = Event(t=0.0, kind="progress", fields={"joining": True})
OWN_STEP = Event(t=0.0, kind="progress", fields={"titan_step": 1})


def commit(step: int, *, committed: bool = True) -> Event:
    return Event(t=0.0, kind="commit", fields={"step": step, "committed": committed})


def end(
    t: float = 0.0, *, step: int = 9, newest: int = 9, host: str = "w0", cause: Cause = Cause.CRASH, mistake: str = ""
) -> FailureRecord:
    return FailureRecord(t=t, host=host, cause=cause, step=step, newest=newest, mistake=mistake)


def after(*failures: FailureRecord, restarts: int = 3, requeues: int = 10, run_has_trained: bool = True) -> Decision:
    """What follows the last of these failures. What followed those before it is decided in the same way."""
    past: list[FailureRecord] = []
    for failure in failures:
        then = decide(past, failure, restarts, requeues, run_has_trained=run_has_trained)
        past.append(replace(failure, next=then.next))
    return then


def until_the_end(
    fail: Callable[[int, str], FailureRecord], *, restarts: int = 3, requeues: int = 10, has_other_nodes: bool = True
) -> list[Next]:
    """What follows each failure of a group until it is given up. ``fail``: the failure of that start on that node."""
    past: list[FailureRecord] = []
    moves = 0
    while not past or past[-1].next is not Next.NEVER:
        failure = fail(len(past), f"w{moves}")
        then = decide(past, failure, restarts, requeues, has_other_nodes=has_other_nodes)
        past.append(replace(failure, next=then.next))
        moves += then.next is Next.ELSEWHERE
        assert len(past) < 100, "it restarts for ever"
    return [failure.next for failure in past if failure.next]


def test_an_environment_that_fits_no_node_ends_the_run_at_once() -> None:
    """But if others train, they have nodes that it fits."""
    failure = end(step=0, newest=0, cause=Cause.ENVIRONMENT)
    assert after(failure, run_has_trained=False).next is Next.NEVER
    assert after(failure, run_has_trained=True).next is Next.ELSEWHERE


def test_wrong_arguments_end_the_run_at_once() -> None:
    """But once it has trained, they were right: the script has refused something else."""
    failure = end(step=0, newest=0, cause=Cause.ARGUMENTS)
    assert after(failure, run_has_trained=False).next is Next.NEVER
    assert after(failure, run_has_trained=True).next is Next.HERE


@pytest.mark.parametrize(
    ("has_other_nodes", "follows"),
    [(True, [Next.HERE] * 3 + [Next.ELSEWHERE, Next.NEVER]), (False, [Next.HERE] * 2 + [Next.NEVER])],
)
def test_the_same_mistake_on_two_nodes_ends_the_run(has_other_nodes: bool, follows: list[Next]) -> None:
    """Where there is one node only, three starts are enough. The script fails before it has come to its newest step
    again."""

    def fail(number: int, node: str) -> FailureRecord:
        return end(60.0 * number, step=0, host=node, mistake="KeyError at train.py:7")

    assert until_the_end(fail, has_other_nodes=has_other_nodes) == follows


def test_a_mistake_counts_only_without_a_new_step_and_without_other_failures_between() -> None:
    def fails(*mistakes: str, newest: int = 9) -> Next:
        failures = [end(60.0 * number, step=0, newest=9, mistake=each) for number, each in enumerate(mistakes)]
        past = [replace(failure, next=Next.HERE) for failure in failures[:-1]]
        return decide(past, replace(failures[-1], newest=newest), 9, 9, has_other_nodes=False).next

    assert fails("a", "a", "a") is Next.NEVER
    assert fails("a", "a", "a", newest=10) is Next.HERE
    assert fails("a", "b", "a") is fails("a", "a", "") is fails("", "", "") is Next.HERE


def test_a_step_that_always_fails_ends_the_run_soon() -> None:
    """Each start trains some steps again from a checkpoint: these are no progress."""
    starts = until_the_end(lambda number, node: end(number * 3000.0, host=node))
    assert starts == [Next.HERE] * 3 + [Next.ELSEWHERE, Next.NEVER]


def test_a_group_that_does_not_come_to_that_step_again_has_more_time() -> None:
    """The network may be away. But not for ever."""
    starts = until_the_end(lambda number, node: end(number * 60.0, step=0 if number else 9, host=node))
    assert starts == ([Next.HERE] * 3 + [Next.ELSEWHERE]) * 10 + [Next.HERE] * 3 + [Next.NEVER]


def test_a_group_whose_node_is_bad_moves_while_others_train_on() -> None:
    healed = [end(number * 3000.0, step=100 * number, newest=9) for number in range(1, 6)]
    assert [after(*healed[:number]).next for number in (3, 4)] == [Next.HERE, Next.ELSEWHERE]
    assert after(*healed[:4], replace(healed[4], host="w1")).next is Next.HERE, "it is tried on the new one"


def test_a_group_that_makes_progress_is_restarted_at_once_and_then_moved() -> None:
    failures = [end(10.0 * number, step=number, newest=number) for number in range(1, 5)]
    assert (after(*failures[:3]).next, after(*failures[:3]).pause) == (Next.HERE, 0.0)
    assert after(*failures).next is Next.ELSEWHERE
    assert after(*failures, end(50.0 + NODE_FAILURE_WINDOW_SECONDS, newest=10)).next is Next.HERE, (
        "old failures do not count"
    )


def test_if_no_group_has_ever_trained_other_nodes_do_not_help() -> None:
    failures = [end(float(t), step=0, newest=0) for t in range(4)]
    assert after(*failures[:3], run_has_trained=False).next is Next.HERE, "a file system may have failed it"
    assert after(*failures, run_has_trained=False).next is Next.NEVER
    assert after(*failures, run_has_trained=True).next is Next.ELSEWHERE


def test_a_run_that_goes_on_from_another_one_has_not_trained_yet() -> None:
    failures = [end(float(t), step=5000, newest=0) for t in range(4)]
    assert after(*failures, run_has_trained=False).next is Next.NEVER


def test_a_diverged_training_is_not_tried_again() -> None:
    assert after(end(cause=Cause.DIVERGES)).next is Next.NEVER
    assert after(end(cause=Cause.NOT_FINITE)).next is Next.HERE, "with a semi-sync method, the restart repeats the step"


def test_pauses_grow_while_there_is_no_progress() -> None:
    failures = [end(float(t)) for t in range(5)]
    assert [after(*failures[:number], restarts=9).pause for number in range(1, 6)] == [0.0, 2.0, 10.0, 30.0, 30.0]


def test_an_unfit_node_is_left_at_once() -> None:
    def unfit(number: int, node: str) -> FailureRecord:
        return end(float(number), step=0, newest=0, host=node, cause=Cause.UNFIT_NODE)

    assert until_the_end(unfit, requeues=2) == [Next.ELSEWHERE] * 2 + [Next.NEVER], "or the check itself is wrong"
    assert after(unfit(0, "w0"), run_has_trained=False).next is Next.ELSEWHERE


def test_a_node_that_is_still_unfit_has_time_to_be_drained() -> None:
    first, other, again = (
        end(t, step=0, host=host, cause=Cause.UNFIT_NODE) for t, host in ((0.0, "w0"), (20.0, "w1"), (40.0, "w0"))
    )
    assert [after(first).pause, after(first, other).pause, after(first, other, again).pause] == [0.0, 2.0, 60.0]


# -- what the events of a group tell -------------------------------------------------------------


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([JOINS, commit(6)], 0),
        ([JOINS, commit(6), OWN_STEP], 0),
        ([JOINS, commit(6), OWN_STEP, commit(7)], 8),
        ([commit(6), commit(4)], 7),
        ([commit(6, committed=False)], 0),
    ],
)
def test_the_newest_step_of_a_group_is_one_that_it_has_trained(events: list[Event], expected: int) -> None:
    """To join the others is none."""
    assert highest_trained_step(events) == expected


def test_a_start_that_has_come_back_knows_how_far_the_run_is() -> None:
    joined = [Event(t=0.0, kind=kind, fields={"step": 40}) for kind in ("quorum", "heal", "loaded")]
    assert [steps_done([event]) for event in joined] == [40, 40, 40]
    assert steps_done([*joined, commit(40), commit(41, committed=False)]) == 41
    assert steps_done([Event(t=0.0, kind="quorum", fields={"step": 0})]) == 0


def test_a_checkpoint_that_another_number_of_nodes_cannot_read_leads_back_to_that_number() -> None:
    """The run would otherwise be given up."""
    mistake = end(step=0, mistake="RuntimeError at load.py:7")
    assert after(replace(mistake, nodes_before=8)) == Decision(
        next=Next.ELSEWHERE, why="the checkpoint was saved on 8 nodes and may need the same number to load", nodes=8
    )
    in_vain = end(step=0, cause=Cause.GROUPS_APART)
    assert (after(in_vain).next, after(replace(in_vain, nodes_before=8)).nodes) == (Next.NEVER, 8)

    crash = end(step=0)
    assert after(replace(crash, nodes_before=8)).next is Next.HERE, (
        "it may pass, and eight nodes may not be free for days"
    )
    assert after(*[replace(crash, nodes_before=8)] * 4).nodes == 8
    assert after(replace(mistake, nodes_before=8), mistake).next is Next.NEVER, "those have the same error"
