"""Render the summary that `launcher submit` prints before it starts a run, and in a dry run."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

from launcher.common.formatting import wrap_text
from launcher.config.settings import Settings
from launcher.extras.estimates.duration import describe_duration, describe_transport
from launcher.preflight.checks import PreflightResult
from launcher.preflight.summary import SummaryLine, Topic

LABEL_WIDTH = max(len(topic.value) for topic in Topic) + 2


def render_summary(settings: Settings, training: PreflightResult) -> Iterator[str]:
    """Yield the blockers, the labelled facts and at most one suggestion."""
    estimates = list(describe_duration(settings, training))
    lines = [
        *(SummaryLine(Topic.BLOCKER, problem) for problem in training.data_problems),
        *training.summary,
        SummaryLine(Topic.RESOURCES, describe_transport(settings, training)),
        *map(SummaryLine, (Topic.DURATION, Topic.SUGGESTION), estimates),
    ]
    for topic in Topic:
        texts = [line.text for line in lines if line.topic is topic and line.text]
        for index, text in enumerate(texts[:1] if topic is Topic.SUGGESTION else texts):
            label = f"{topic.value}:" if index == 0 or topic is Topic.BLOCKER else ""
            first, *rest = _wrap_for_terminal(text)
            yield label.ljust(LABEL_WIDTH) + first
            yield from (" " * LABEL_WIDTH + part for part in rest)


def _wrap_for_terminal(text: str) -> list[str]:
    """Wrap ``text`` to fit next to the labels, unless that would break a command."""
    try:
        width = os.get_terminal_size(sys.stderr.fileno()).columns - LABEL_WIDTH
    except OSError:
        return [text]
    lines = wrap_text(text, width, indent="  ") if width > LABEL_WIDTH else [text]
    return [text] if any(line.count("`") % 2 for line in lines) else lines
