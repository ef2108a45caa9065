"""The loss of a training command, from its log: no script reports it to this kit."""

from __future__ import annotations

import os
import re

#: What most trainers write of a training loss: ``loss:  7.31``, ``{'loss': '7.31'``, ``reduced_train_loss=7.31``,
#: ``lm_loss: 7.31``, ``loss train: 7.31``. Other names, such as ``aux_loss``, are parts of it.
LOSS_PATTERN = re.compile(
    rb"""(?<!\w)(?:reduced_)?(train(?:ing)?[\s_/-]*)?(?:(?:total|average|avg|mean|lm|mlm|ce|nll|cross[\s_-]?entropy)[\s_/-]*)?
    loss(?:_step|_epoch)?((?:[\s_/](?:train(?:ing)?|total))*)
    ['"\s:=|]+([-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|nan|inf))(?!\w)""",
    re.IGNORECASE | re.VERBOSE,
)
#: Words before a loss that is none of the training.
EVAL_PATTERN = re.compile(rb"(?<!\w)(?:val|valid|validation|test|testing|eval|evaluation|dev)(?!\w)", re.IGNORECASE)
#: End of a line between a name and its number, as in a narrow column of a progress bar.
WRAPPED_LOSS_PATTERN = re.compile(rb"(loss\w*:) *\r?\n +(?=\S+ *$)", re.IGNORECASE | re.MULTILINE)
#: Where a line of a log ends, also that of a progress bar; and colours.
LINE_BREAK_PATTERN, ANSI_COLOR_PATTERN = re.compile(rb"[\r\n]+"), re.compile(rb"\x1b\[[\d;]*m")
#: Bytes at the end of the log that are read.
TAIL_BYTES = 1 << 16


def read_latest_loss(log: str) -> float | None:
    """The last loss of the training that the script has written."""
    try:
        with open(log, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            lines = LINE_BREAK_PATTERN.split(
                WRAPPED_LOSS_PATTERN.sub(rb"\1 ", ANSI_COLOR_PATTERN.sub(b"", file.read()))
            )
    except OSError:  # the disk is away
        return None
    return next((loss for line in reversed(lines) if (loss := parse_loss(line)) is not None), None)


def parse_loss(line: bytes) -> float | None:
    """The loss of the training that a line has. None: there is none, or nobody can say which it is."""
    for found in LOSS_PATTERN.finditer(line):
        before, behind, loss = found.groups()
        if before or behind or not EVAL_PATTERN.search(line, 0, found.start()):
            return float(loss)
    return None
