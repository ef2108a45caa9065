"""The monitor's analysis of logs from real failures. The expected results are in ``tests/fixtures/RECORDING.json``."""

from __future__ import annotations

import gzip
import itertools
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from launcher.common.timestamps import time_in
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import failure_metrics, run_to_json
from launcher.monitor.display.screen import render_plain_text
from launcher.tracking.watcher import Watcher
from tests.support.golden import assert_matches_golden
from tests.support.paths import FIXTURES
from tests.support.recorded_logs import timestamped_lines

RunJson = dict[str, Any]


def analyze_recording(recording: Path, pattern: str) -> RunJson:
    return analyze_logs([recording / "lighthouse.log", *sorted(recording.glob(pattern))])


def analyze_logs(files: Sequence[Path]) -> RunJson:
    lighthouse = next((path for path in files if path.name == "lighthouse.log"), None)
    with Watcher.for_log_files(lighthouse, [path for path in files if path != lighthouse]) as watcher:
        watcher.poll(final=True)
        return run_to_json(watcher.snapshot(), diagnose(watcher.snapshot()))


def parse_time(stamp: str) -> float:
    return time_in(stamp) or 0.0


def assert_same_incidents(actual: RunJson, expected: RunJson, tolerance: float) -> None:
    """Assert that the incidents match, with times within ``tolerance`` seconds."""
    assert actual["quorum_id"] == expected["quorum_id"]
    assert expected["step"] - actual["step"] in (0, 1), "only the last commit may be missing from the logs"
    for incident, expected_incident in zip(actual["incidents"], expected["incidents"], strict=True):
        assert (incident["replica"], incident["kind"]) == (expected_incident["replica"], expected_incident["kind"])
        assert abs(incident["survivor_stall_s"] - expected_incident["survivor_stall_s"]) < tolerance
        for field in ("first_sign", "detected_at", "recovered_at"):
            assert abs(parse_time(incident[field]) - parse_time(expected_incident[field])) < tolerance, field


def test_monitor_json_of_recorded_failure_matches_golden_file(recorded_logs: Path) -> None:
    assert_matches_golden(
        FIXTURES / f"{recorded_logs.name}.json", json.dumps(analyze_recording(recorded_logs, "tft-*"), indent=2) + "\n"
    )


#: The allowed difference in each incident field when it is derived from a subset of the logs.
TOLERANCES = {"first_sign": 4.0, "detected_at": 1.5, "recovered_at": 1.5, "survivor_stall_s": 0.5, "steps_lost": 0.5}


def assert_correct_or_unknown(actual: RunJson, expected: RunJson) -> None:
    """Assert that each incident field has the expected value or is marked as unknown."""
    expected_incidents = {(entry["replica"], number): entry for number, entry in enumerate(expected["incidents"])}
    if "losses_unknown" not in {finding["kind"] for finding in actual["findings"]}:
        assert len(actual["incidents"]) == len(expected["incidents"])

    for number, incident in enumerate(actual["incidents"]):
        expected_incident = expected_incidents[incident["replica"], number]
        assert incident["kind"] == expected_incident["kind"]
        for name in TOLERANCES.keys() - set(incident["unknown"]):
            difference = abs(as_number(incident[name]) - as_number(expected_incident[name]))
            assert difference < TOLERANCES[name], f"{name} is {incident[name]}, expected {expected_incident[name]}"


def as_number(value: float | str | None) -> float:
    """Convert a metric or timestamp to a number. None, for an event that did not occur, becomes 0."""
    return parse_time(value) if isinstance(value, str) else value or 0.0


@pytest.mark.release
def test_incidents_from_any_subset_of_logs_are_correct_or_marked_unknown(recorded_logs: Path) -> None:
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    groups = [replica["id"] for replica in expected["replicas"]]
    patterns = [
        "lighthouse.log",
        *(f"*_{group}{suffix}" for group in groups for suffix in (".events.jsonl", ".[oe][ur][tr]")),
    ]
    logs = [files for pattern in patterns if (files := [*recorded_logs.glob(pattern)])]
    for count in range(1, len(logs) + 1):
        for subset in itertools.combinations(logs, count):
            assert_correct_or_unknown(analyze_logs([*itertools.chain(*subset)]), expected)


def test_lighthouse_log_alone_reveals_all_group_losses_and_marks_missing_incident_fields_unknown(
    recorded_logs: Path,
) -> None:
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    actual = analyze_recording(recorded_logs, "none")
    attempts = [[replica["attempts"] for replica in result["replicas"]] for result in (actual, expected)]
    assert attempts[0] == attempts[1]
    losses = [
        [incident["replica"] for incident in result["incidents"] if incident["replica"] is not None]
        for result in (actual, expected)
    ]
    assert losses[0] == losses[1]
    # The launcher's groups request a quorum only when membership changes. Other programs do so at every step.
    unknown = {"steps_lost", "recovered_at", "survivor_stall_s"} if recorded_logs.name == "by-hand" else {"steps_lost"}
    # The lighthouse log shows when a group was lost only if the other groups waited for it.
    has_loss_time = recorded_logs.name in ("hang", "stop", "lighthouse-killed")
    unknown |= set() if has_loss_time else {"first_sign"}
    assert all(set(incident["unknown"]) == unknown for incident in actual["incidents"])
    assert (actual["failures"]["time_to_detect_s"] is None) == (recorded_logs.name not in ("hang", "stop"))


@pytest.mark.parametrize(("begin", "end"), [(0.0, 0.03), (0.0, 0.3), (0.0, 0.6), (0.45, 1.0)])
def test_partial_group_log_does_not_hide_incidents_in_lighthouse_log(
    recorded_logs: Path, begin: float, end: float, tmp_path: Path
) -> None:
    """A log is partial if it was copied during the run, or if it covers only one of the group's attempts."""
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    for log in recorded_logs.glob("tft-*"):
        copy = tmp_path / log.name
        lines = log.read_bytes().splitlines(keepends=True)
        copy.write_bytes(b"".join(lines[int(begin * len(lines)) : int(end * len(lines))]))
        actual = analyze_logs([recorded_logs / "lighthouse.log", copy])
        assert_correct_or_unknown(actual, expected)
        assert actual["step"] >= expected["step"] - 1 or recorded_logs.name == "by-hand"


def test_text_logs_alone_yield_same_incidents_as_event_files(recorded_logs: Path) -> None:
    if not list(recorded_logs.glob("*.out")):
        pytest.skip("this recording has no text logs")
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    actual = analyze_recording(recorded_logs, "tft-*.[oe][ur][tr]")
    assert_same_incidents(actual, expected, 3.0)

    for incident, expected_incident in zip(actual["incidents"], expected["incidents"], strict=True):
        assert incident["cause"].split(":")[0] == expected_incident["cause"].split(":")[0]
        assert incident["steps_lost"] == expected_incident["steps_lost"]
    assert {replica["state"] for replica in actual["replicas"]} == {"DONE"}


def test_downsampling_old_events_preserves_incidents_and_metrics(recorded_logs: Path, tmp_path: Path) -> None:
    """Events in a compressed log count as old, so they are downsampled."""
    if recorded_logs.name == "lighthouse-killed":
        pytest.skip("recorded before version 1.0, when a lighthouse restart did not cause a new quorum")

    logs = sorted(recorded_logs.glob("*.events.jsonl"))
    compressed = [tmp_path / f"{log.name}.gz" for log in logs]
    for log, path in zip(logs, compressed, strict=True):
        path.write_bytes(gzip.compress(log.read_bytes()))

    results = []
    for files in (logs, compressed):
        with Watcher.for_log_files(recorded_logs / "lighthouse.log", files) as watcher:
            watcher.poll(final=True)
            state = watcher.state
            results.append((run_to_json(watcher.snapshot(), [])["incidents"], failure_metrics(state)))
    assert results[0] == results[1]


def test_following_delayed_logs_live_yields_same_incidents_as_complete_logs(
    recorded_logs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delays imitate NFS, where events appear after about a second and Slurm's output much later."""
    now = [0.0]
    delays = {".log": 0.2, ".jsonl": 0.9, ".out": 20.0, ".err": 20.0}
    monkeypatch.setattr("time.time", lambda: now[0])

    files = [recorded_logs / "lighthouse.log", *sorted(recorded_logs.glob("tft-*"))]
    pending_lines = {tmp_path / path.name: timestamped_lines(path) for path in files}
    for path in pending_lines:
        path.touch()
    now[0] = min(lines[0][0] or 9e9 for lines in pending_lines.values() if lines)

    with Watcher.for_log_files(tmp_path / "lighthouse.log", list(pending_lines)[1:]) as watcher:
        while any(pending_lines.values()):
            for path, lines in pending_lines.items():
                count = sum(t + delays[path.suffix] <= now[0] for t, _ in lines)
                with path.open("a") as file:
                    file.writelines(line for _, line in lines[:count])
                del lines[:count]

            watcher.poll()
            now[0] += 1.4

        watcher.poll(final=True)
        followed = run_to_json(watcher.snapshot(), [])

    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    assert_same_incidents(followed, expected, 0.2)
    assert followed["replicas"] == expected["replicas"]
    assert followed["fingerprint"] == expected["fingerprint"]
    for incident, expected_incident in zip(followed["incidents"], expected["incidents"], strict=True):
        assert incident["cause"] == expected_incident["cause"]
        assert incident["steps_lost"] == expected_incident["steps_lost"]


def test_status_from_lighthouse_log_alone_shows_node_names_and_omits_run_name_placeholder(tmp_path: Path) -> None:
    def quorum_line(second: int, quorum_id: int, step: int, *replicas: int) -> str:
        members = ", ".join(
            f'QuorumMember {{ replica_id: "ft_{replica}:a", address: "http://worker-{replica}:4000", '
            f'store_address: "worker-{replica}:29500", step: {step}, world_size: 8 }}'
            for replica in replicas
        )
        quorum = f"Quorum {{ quorum_id: {quorum_id}, participants: [{members}] }}"
        return f"2026-01-05T10:00:{second:02}.000 [INFO] [torchft::lighthouse] - Quorum! {quorum}\n"

    log = tmp_path / "lighthouse.log"
    log.write_text(quorum_line(0, 1, 20, 0, 1) + quorum_line(1, 1, 21, 0, 1) + quorum_line(50, 2, 142, 0))
    with Watcher.for_log_files(log, []) as watcher:
        watcher.poll(final=True)
        text = "\n".join(render_plain_text(watcher.snapshot(), diagnose(watcher.snapshot())))
    assert "replica 1 on worker-1 lost" in text
    assert re.search(r"^0 .* worker-0 .* 142$", text, re.MULTILINE)
    assert not re.search(r"<run>|\bRUN\b", text)
