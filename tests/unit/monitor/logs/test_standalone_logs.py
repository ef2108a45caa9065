"""Tests of `launcher/monitor/logs/standalone_logs.py`."""

from __future__ import annotations

import gzip
import re
import time
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import BlindError
from launcher.monitor.display.follow import print_status
from launcher.monitor.watcher import Watcher
from tests.support.standalone_logs import GROUP_LOGS, LIGHTHOUSE_LOG, reference_status, status_from_logs

__all__ = ["reference_status"]


def without_findings(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if name != "findings"}


def test_a_log_that_cannot_be_unpacked_is_named(tmp_path: Path) -> None:
    half, other = tmp_path / "half.log.gz", tmp_path / "other.log.zst"
    half.write_bytes(gzip.compress(LIGHTHOUSE_LOG.read_bytes())[:5000])
    other.write_bytes(b"\x28\xb5\x2f\xfd\x00")
    said: list[str] = []

    with Watcher.for_log_files(half, [other]) as watcher:
        assert print_status(watcher, echo=said.append) == BlindError.exit_code

    text = "\n".join(said)
    assert re.search(r"cannot read\s+\S*half\.log\.gz", text)
    assert re.search(r"cannot read\s+\S*other\.log\.zst", text)


def test_logs_in_the_wrong_order_tell_the_same(reference_status: dict[str, Any], tmp_path: Path) -> None:
    assert status_from_logs(GROUP_LOGS[0], LIGHTHOUSE_LOG, *GROUP_LOGS[1:]) == reference_status
    both = tmp_path / "both.log"  # a program that has its own lighthouse
    both.write_text(LIGHTHOUSE_LOG.read_text() + GROUP_LOGS[0].read_text())
    assert without_findings(status_from_logs(both, *GROUP_LOGS[1:])) == without_findings(reference_status)


@pytest.mark.parametrize(
    ("seconds", "words"), [(4 * 3600, "4 h 00 min ahead"), (-2700, "45 min 00 s behind"), (100, "1 min 40 s ahead")]
)
def test_clocks_that_differ_are_found_and_corrected(
    seconds: int, words: str, reference_status: dict[str, Any], tmp_path: Path
) -> None:
    copies = []
    for path in GROUP_LOGS:
        copies.append(tmp_path / path.name)

        def moved(match: re.Match[str]) -> str:
            t = time.mktime(time.strptime(match[0], "%Y-%m-%d %H:%M:%S")) + seconds
            return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(t))

        copies[-1].write_text(re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", moved, path.read_text()))

    found = status_from_logs(LIGHTHOUSE_LOG, *copies)
    (finding,) = [each for each in found["findings"] if each["kind"] == "clock_differs"]
    assert f"{copies[0]} {words}" in finding["message"]
    assert [each["cause"] for each in found["incidents"]] == [each["cause"] for each in reference_status["incidents"]]

    without_lighthouse = status_from_logs(None, GROUP_LOGS[0], *copies[1:])
    assert [each["kind"] for each in without_lighthouse["findings"]] == ["clock_differs", "losses_unknown"]


def test_a_log_that_tells_nothing_is_named(tmp_path: Path) -> None:
    empty = tmp_path / "empty.log"
    empty.write_text("a warning\n")
    (finding,) = status_from_logs(LIGHTHOUSE_LOG, *GROUP_LOGS, empty)["findings"]
    assert (finding["kind"], finding["severity"]) == ("log_silent", "warning")
    assert finding["message"] == f"found no replica group events in {empty}"
