"""The monitor on the logs of real failures. What it must answer is in ``tests/fixtures/SCENE.json``."""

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
from launcher.monitor.display.run_metrics import failure_metrics, run_to_json
from launcher.monitor.display.screen import render_plain_text
from launcher.monitor.watcher import Watcher
from tests.support.golden import assert_matches_golden
from tests.support.paths import FIXTURES
from tests.support.recorded_logs import timestamped_lines

Told = dict[str, Any]


def told(scene: Path, logs: str) -> Told:
    return told_by([scene / "lighthouse.log", *sorted(scene.glob(logs))])


def told_by(files: Sequence[Path]) -> Told:
    lighthouse = next((path for path in files if path.name == "lighthouse.log"), None)
    with Watcher.for_log_files(lighthouse, [path for path in files if path != lighthouse]) as watcher:
        watcher.poll(final=True)
        return run_to_json(watcher.snapshot(), watcher.update_findings())


def seconds(stamp: str) -> float:
    return time_in(stamp) or 0.0


def check_alike(some: Told, expected: Told, close: float) -> None:
    """The same incidents, with times that differ by less than ``close`` seconds."""
    assert some["quorum_id"] == expected["quorum_id"]
    assert expected["step"] - some["step"] in (0, 1), "the last commit may not be told"
    for mine, theirs in zip(some["incidents"], expected["incidents"], strict=True):
        assert (mine["replica"], mine["kind"]) == (theirs["replica"], theirs["kind"])
        assert abs(mine["survivor_stall_s"] - theirs["survivor_stall_s"]) < close
        for moment in ("first_sign", "detected_at", "recovered_at"):
            assert abs(seconds(mine[moment]) - seconds(theirs[moment])) < close, moment


def test_the_monitor_tells_what_has_happened(recorded_logs: Path) -> None:
    assert_matches_golden(
        FIXTURES / f"{recorded_logs.name}.json", json.dumps(told(recorded_logs, "tft-*"), indent=2) + "\n"
    )


#: Seconds by which the moments of a loss may differ if other logs tell them, and the same of pauses.
CLOSE = {"first_sign": 4.0, "detected_at": 1.5, "recovered_at": 1.5, "survivor_stall_s": 0.5, "steps_lost": 0.5}


def check_known(some: Told, expected: Told) -> None:
    """What some of the logs tell of losses is what all tell, or they say that it is unknown."""
    known = {(each["replica"], number): each for number, each in enumerate(expected["incidents"])}
    if "losses_unknown" not in {finding["kind"] for finding in some["findings"]}:
        assert len(some["incidents"]) == len(expected["incidents"])

    for number, mine in enumerate(some["incidents"]):
        theirs = known[mine["replica"], number]
        assert mine["kind"] == theirs["kind"]
        for name in CLOSE.keys() - set(mine["unknown"]):
            apart = abs(as_number(mine[name]) - as_number(theirs[name]))
            assert apart < CLOSE[name], f"{name}: {mine[name]}, and not {theirs[name]}"


def as_number(value: float | str | None) -> float:
    """A figure or a time, to be compared. None: it has not happened."""
    return seconds(value) if isinstance(value, str) else value or 0.0


def test_each_set_of_logs_tells_the_same_or_that_it_does_not_know(recorded_logs: Path) -> None:
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    groups = [replica["id"] for replica in expected["replicas"]]
    sorts = ["lighthouse.log", *(f"*_{group}{end}" for group in groups for end in (".events.jsonl", ".[oe][ur][tr]"))]
    logs = [files for sort in sorts if (files := [*recorded_logs.glob(sort)])]
    for count in range(1, len(logs) + 1):
        for some in itertools.combinations(logs, count):
            check_known(told_by([*itertools.chain(*some)]), expected)


def test_the_log_of_the_lighthouse_tells_all_losses(recorded_logs: Path) -> None:
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    alone = told(recorded_logs, "none")
    attempts = [[replica["attempts"] for replica in each["replicas"]] for each in (alone, expected)]
    assert attempts[0] == attempts[1]
    # The groups of this kit ask for a quorum only when the members change, and others at each step.
    unknown = {"steps_lost", "recovered_at", "survivor_stall_s"} if recorded_logs.name == "by-hand" else {"steps_lost"}
    # Only where the others wait for a group does the lighthouse tell when that was lost.
    knows_loss = recorded_logs.name in ("hang", "stop", "lighthouse-killed")
    unknown |= set() if knows_loss else {"first_sign"}
    assert all(set(incident["unknown"]) == unknown for incident in alone["incidents"])
    assert (alone["failures"]["time_to_detect_s"] is None) == (recorded_logs.name not in ("hang", "stop"))


@pytest.mark.parametrize(("begin", "end"), [(0.0, 0.03), (0.0, 0.3), (0.0, 0.6), (0.45, 1.0)])
def test_a_part_of_a_log_hides_nothing_that_came_before_or_later(
    recorded_logs: Path, begin: float, end: float, tmp_path: Path
) -> None:
    """As when it was copied during the run, or each start of a group has a log of its own, and only one is at hand."""
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    for log in recorded_logs.glob("tft-*"):
        copy = tmp_path / log.name
        lines = log.read_bytes().splitlines(keepends=True)
        copy.write_bytes(b"".join(lines[int(begin * len(lines)) : int(end * len(lines))]))
        some = told_by([recorded_logs / "lighthouse.log", copy])
        check_known(some, expected)
        assert some["step"] >= expected["step"] - 1 or recorded_logs.name == "by-hand"


def test_the_text_logs_of_a_run_without_events_tell_almost_the_same(recorded_logs: Path) -> None:
    if not list(recorded_logs.glob("*.out")):
        pytest.skip("they were not kept")
    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    text = told(recorded_logs, "tft-*.[oe][ur][tr]")
    check_alike(text, expected, 3.0)

    for mine, theirs in zip(text["incidents"], expected["incidents"], strict=True):
        assert mine["cause"].split(":")[0] == theirs["cause"].split(":")[0]
        assert mine["steps_lost"] == theirs["steps_lost"]
    assert {replica["state"] for replica in text["replicas"]} == {"DONE"}


def test_what_is_left_out_of_the_past_changes_nothing(recorded_logs: Path, tmp_path: Path) -> None:
    """A packed log is past."""
    if recorded_logs.name == "lighthouse-killed":
        pytest.skip("the replica groups did not notice: only since version 1.0, a new lighthouse makes a new quorum")

    logs = sorted(recorded_logs.glob("*.events.jsonl"))
    packed = [tmp_path / f"{log.name}.gz" for log in logs]
    for log, path in zip(logs, packed, strict=True):
        path.write_bytes(gzip.compress(log.read_bytes()))

    told = []
    for files in (logs, packed):
        with Watcher.for_log_files(recorded_logs / "lighthouse.log", files) as watcher:
            watcher.poll(final=True)
            state = watcher.state
            told.append((run_to_json(watcher.snapshot(), [])["incidents"], failure_metrics(state)))
    assert told[0] == told[1]


def test_a_failure_is_told_the_same_while_it_happens_and_logs_come_late(
    recorded_logs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on NFS: events about a second, what Slurm writes up to a minute."""
    now = [0.0]
    late = {".log": 0.2, ".jsonl": 0.9, ".out": 20.0, ".err": 20.0}
    monkeypatch.setattr("time.time", lambda: now[0])

    files = [recorded_logs / "lighthouse.log", *sorted(recorded_logs.glob("tft-*"))]
    left = {tmp_path / path.name: timestamped_lines(path) for path in files}
    for path in left:
        path.touch()
    now[0] = min(lines[0][0] or 9e9 for lines in left.values() if lines)

    with Watcher.for_log_files(tmp_path / "lighthouse.log", list(left)[1:]) as watcher:
        while any(left.values()):
            for path, lines in left.items():
                count = sum(t + late[path.suffix] <= now[0] for t, _ in lines)
                with path.open("a") as file:
                    file.writelines(line for _, line in lines[:count])
                del lines[:count]

            watcher.poll()
            now[0] += 1.4

        watcher.poll(final=True)
        followed = run_to_json(watcher.snapshot(), [])

    expected = json.loads((FIXTURES / f"{recorded_logs.name}.json").read_text())
    check_alike(followed, expected, 0.2)
    assert followed["replicas"] == expected["replicas"]
    assert followed["fingerprint"] == expected["fingerprint"]
    for mine, theirs in zip(followed["incidents"], expected["incidents"], strict=True):
        assert mine["cause"] == theirs["cause"]
        assert mine["steps_lost"] == theirs["steps_lost"]


def test_a_lighthouse_log_alone_gives_the_nodes_and_no_placeholder(tmp_path: Path) -> None:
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
        text = "\n".join(render_plain_text(watcher.snapshot(), watcher.update_findings()))
    assert "replica 1 on worker-1 lost" in text
    assert re.search(r"^0 .* worker-0 .* 142$", text, re.MULTILINE)
    assert not re.search(r"<run>|\bRUN\b", text)
