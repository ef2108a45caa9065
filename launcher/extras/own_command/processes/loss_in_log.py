"""Extract the training loss from a command's log, because scripts do not report it to the launcher."""

from __future__ import annotations

import re

from launcher.common.files import read_last_bytes

#: Matches the common formats of a training loss: ``loss:  7.31``, ``{'loss': '7.31'``, ``reduced_train_loss=7.31``,
#: ``lm_loss: 7.31``, ``loss train: 7.31``. Other names, such as ``aux_loss``, are only components of the loss.
LOSS_PATTERN = re.compile(
    rb"""(?<!\w)(?:reduced_)?(train(?:ing)?[\s_/-]*)?(?:(?:total|average|avg|mean|lm|mlm|ce|nll|cross[\s_-]?entropy)[\s_/-]*)?
    loss(?:_step|_epoch)?((?:[\s_/](?:train(?:ing)?|total))*)
    ['"\s:=|]+([-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|nan|inf))(?!\w)""",
    re.IGNORECASE | re.VERBOSE,
)
#: Matches words that mark a later loss on the same line as an evaluation loss.
EVAL_PATTERN = re.compile(rb"(?<!\w)(?:val|valid|validation|test|testing|eval|evaluation|dev)(?!\w)", re.IGNORECASE)
#: Matches a line break between a loss label and its value, as in a narrow column of a progress bar.
WRAPPED_LOSS_PATTERN = re.compile(rb"(loss\w*:) *\r?\n +(?=\S+ *$)", re.IGNORECASE | re.MULTILINE)
#: Line breaks, including the carriage returns of progress bars.
LINE_BREAK_PATTERN = re.compile(rb"[\r\n]+")
ANSI_COLOR_PATTERN = re.compile(rb"\x1b\[[\d;]*m")
#: Number of bytes to read from the end of the log.
TAIL_BYTES = 1 << 16


def read_latest_loss(log: str) -> float | None:
    """Guess the latest training loss from the end of the file ``log``."""
    tail = ANSI_COLOR_PATTERN.sub(b"", read_last_bytes(log, TAIL_BYTES))
    lines = LINE_BREAK_PATTERN.split(WRAPPED_LOSS_PATTERN.sub(rb"\1 ", tail))
    return next((loss for line in reversed(lines) if (loss := parse_loss(line)) is not None), None)


def parse_loss(line: bytes) -> float | None:
    """Return the first loss in a line that does not look like an evaluation loss."""
    for match in LOSS_PATTERN.finditer(line):
        train_prefix, train_suffix, loss = match.groups()
        if train_prefix or train_suffix or not EVAL_PATTERN.search(line, 0, match.start()):
            return float(loss)
    return None
