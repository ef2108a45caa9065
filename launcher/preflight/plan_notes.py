"""Select the lines of a run's plan that `status`, `monitor` and the report repeat."""

from __future__ import annotations

from launcher.preflight.checks import PreflightResult
from launcher.preflight.summary import Topic


def select_plan_lines(training: PreflightResult) -> list[str]:
    """Return the facts that only the report shows."""
    notes = select_plan_notes(training)
    return [line for line in _select_lines(training, set(Topic) - {Topic.SUGGESTION}) if line not in notes]


def select_plan_notes(training: PreflightResult) -> list[str]:
    topics = {Topic.START}
    if not training.saves:
        topics.add(Topic.CHECKPOINTS)
    if _reads_data_twice(training):
        topics.add(Topic.DATA)
    return _select_lines(training, topics)


def _select_lines(training: PreflightResult, topics: set[Topic]) -> list[str]:
    notes = [f"{topic.value}: {text}" for topic, text in training.summary if topic in topics]
    return [*notes, *training.messages]


def _reads_data_twice(training: PreflightResult) -> bool:
    if not (training.steps and training.phases):
        return False
    tokens = (training.steps - training.phases[-1]["first"]) * training.tokens_per_step
    return any(each["read"] + tokens * each["share"] >= 2 * each["tokens"] for each in training.datasets)
