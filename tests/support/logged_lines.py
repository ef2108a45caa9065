"""Collect the lines that the lighthouse, the guardian or the uploader logs."""

import contextlib
from collections.abc import Iterator

from launcher.common.logs import plain_logger


@contextlib.contextmanager
def collect_lines() -> Iterator[list[str]]:
    lines = []

    def collect(record) -> bool:
        lines.append(record.getMessage())
        return True

    plain_logger.addFilter(collect)
    try:
        yield lines
    finally:
        plain_logger.removeFilter(collect)
