"""Tests of analyzing individual log files that do not belong to a run directory."""

from __future__ import annotations

import gzip
import re
import time
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import QueryError
from launcher.monitor.display.follow import print_status
from launcher.tracking.watcher import Watcher
from tests.support.standalone_logs import GROUP_LOGS, LIGHTHOUSE_LOG, status_from_logs


def without_findings(status: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in status.items() if name != "findings"}


def test_log_that_cannot_be_decompressed_is_reported_by_name(tmp_path: Path) -> None:
    truncated, zstd_log = tmp_path / "half.log.gz", tmp_path / "other.log.zst"
    truncated.write_bytes(gzip.compress(LIGHTHOUSE_LOG.read_bytes())[:5000])
    zstd_log.write_bytes(b"\x28\xb5\x2f\xfd\x00")
    output: list[str] = []

    with Watcher.for_log_files(truncated, [zstd_log]) as watcher:
        assert print_status(watcher, echo=output.append) == QueryError.exit_code

    text = "\n".join(output)
    assert re.search(r"cannot read\s+\S*half\.log\.gz", text)
    assert re.search(r"cannot read\s+\S*other\.log\.zst", text)


def test_status_does_not_depend_on_order_or_concatenation_of_logs(
    reference_status: dict[str, Any], tmp_path: Path
) -> None:
    assert status_from_logs(GROUP_LOGS[0], LIGHTHOUSE_LOG, *GROUP_LOGS[1:]) == reference_status
    combined = tmp_path / "both.log"  # The log of a program that runs its own lighthouse.
    combined.write_text(LIGHTHOUSE_LOG.read_text() + GROUP_LOGS[0].read_text())
    assert without_findings(status_from_logs(combined, *GROUP_LOGS[1:])) == without_findings(reference_status)


@pytest.mark.parametrize(
    ("seconds", "message"), [(4 * 3600, "4 h 00 min ahead"), (-2700, "45 min 00 s behind"), (100, "1 min 40 s ahead")]
)
def test_clock_offset_between_logs_is_reported_and_corrected(
    seconds: int, message: str, reference_status: dict[str, Any], tmp_path: Path
) -> None:
    copies = []
    for path in GROUP_LOGS:
        copies.append(tmp_path / path.name)

        def shift(match: re.Match[str]) -> str:
            t = time.mktime(time.strptime(match[0], "%Y-%m-%d %H:%M:%S")) + seconds
            return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(t))

        copies[-1].write_text(re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", shift, path.read_text()))

    status = status_from_logs(LIGHTHOUSE_LOG, *copies)
    (finding,) = [entry for entry in status["findings"] if entry["kind"] == "clock_differs"]
    assert f"{copies[0]} {message}" in finding["message"]
    assert [entry["cause"] for entry in status["incidents"]] == [
        entry["cause"] for entry in reference_status["incidents"]
    ]


def test_log_without_events_produces_log_silent_warning(tmp_path: Path) -> None:
    empty = tmp_path / "empty.log"
    empty.write_text("a warning\n")
    (finding,) = status_from_logs(LIGHTHOUSE_LOG, *GROUP_LOGS, empty)["findings"]
    assert (finding["kind"], finding["severity"]) == ("log_silent", "warning")
    assert finding["message"].startswith(f"found no replica group events in {empty}: check that")
