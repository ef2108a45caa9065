"""Extract the training loss from a command's log, because scripts do not report it to the launcher."""

from __future__ import annotations

import re

from launcher.common.files import read_last_bytes
from launcher.common.output import ANSI_ESCAPE

#: Matches the name `loss` or `train_loss` and its value, as in ``loss 7.31``, ``{'loss': '7.31'`` or
#: ``train/loss=7.31``. Other names, such as ``aux_loss`` and ``z-loss``, may be only components of the loss.
LOSS_PATTERN = re.compile(
    r"""(?<![\w/.-])(?P<train>train[\s_/])?loss
    ['"\s:=]+(?P<value>[-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|nan|inf))(?!\w)""",
    re.IGNORECASE | re.VERBOSE,
)
#: Matches words that mark a later loss on the same line as an evaluation loss.
EVAL_PATTERN = re.compile(r"(?<!\w)(?:val|valid|validation|test|testing|eval|evaluation|dev)(?!\w)", re.IGNORECASE)
#: Matches a line break between a loss label and its value, as in a narrow column of a progress bar.
WRAPPED_LOSS_PATTERN = re.compile(r"(loss\w*:) *\r?\n +(?=\S+ *$)", re.IGNORECASE | re.MULTILINE)
#: Line breaks, including the carriage returns of progress bars.
LINE_BREAK_PATTERN = re.compile(r"[\r\n]+")
#: Number of bytes to read from the end of the log.
TAIL_BYTES = 1 << 16


def read_latest_loss(log: str) -> float | None:
    """Read the latest training loss from the end of the file ``log``."""
    tail = ANSI_ESCAPE.sub("", read_last_bytes(log, TAIL_BYTES).decode(errors="replace"))
    lines = LINE_BREAK_PATTERN.split(WRAPPED_LOSS_PATTERN.sub(r"\1 ", tail))
    return next((loss for line in reversed(lines) if (loss := parse_loss(line)) is not None), None)


def parse_loss(line: str) -> float | None:
    """Return the training loss in a line, or None if the line has no candidate or several."""
    candidates = [
        float(match["value"])
        for match in LOSS_PATTERN.finditer(line)
        if match["train"] or not EVAL_PATTERN.search(line, 0, match.start())
    ]
    return candidates[0] if len(candidates) == 1 else None
