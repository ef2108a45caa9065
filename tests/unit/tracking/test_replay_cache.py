"""A replay cache makes reading a run faster, and never changes the result."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import run_to_json
from launcher.run.directory import RunDir
from launcher.tracking import replay_cache
from launcher.tracking.replay_cache import load_replay, save_replay
from launcher.tracking.watcher import SETTLE_SECONDS, Watcher, update_replay_cache
from tests.support.recorded_logs import timestamped_lines
from tests.support.runs import MANIFEST


def read_run(run: RunDir, *, use_cache: bool = True) -> tuple[object, object]:
    """Return a run's JSON output and notices, which are sorted because simultaneous events have no order."""
    with Watcher.for_run(run, use_cache=use_cache) as watcher:
        notices = watcher.poll(final=True)
        return sorted(notices), run_to_json(watcher.snapshot(), diagnose(watcher.snapshot()))


@pytest.mark.parametrize("seed", range(2))
def test_incrementally_updated_replay_cache_gives_same_result_as_reading_without_cache(
    recorded_logs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    run = RunDir(tmp_path / "tft-50")
    run.create(MANIFEST)
    logs = {
        run.path / path.name: timestamped_lines(path)
        for path in [recorded_logs / "lighthouse.log", *recorded_logs.glob("*.jsonl")]
    }
    times = [t for lines in logs.values() for t, _ in lines if t]
    rng = random.Random(seed)

    for now in [*sorted(rng.uniform(min(times), max(times)) for _ in range(3)), max(times) + SETTLE_SECONDS + 1]:
        monkeypatch.setattr("time.time", lambda now=now: now)
        for path, lines in logs.items():
            visible_until = now - rng.uniform(0, 30)  # As on a network file system.
            with path.open("a") as file:
                file.writelines(line for t, line in lines if t <= visible_until)
            lines[:] = [(t, line) for t, line in lines if t > visible_until]
        update_replay_cache(run)
        assert load_replay(run) is not None
    assert read_run(run) == read_run(run, use_cache=False)


def test_watcher_does_not_reapply_events_covered_by_replay_cache(recorded_run: RunDir) -> None:
    update_replay_cache(recorded_run)
    applied: list[str] = []
    with Watcher.for_run(recorded_run) as watcher:
        watcher.on_event = lambda state, event: applied.append(event.kind)
        watcher.poll(final=True)
    assert watcher.state.step == 119
    assert "commit" not in applied


def flip_cache_bit(run: RunDir) -> None:
    data = bytearray(run.replay_cache.read_bytes())
    data[len(data) // 2] ^= 1
    run.replay_cache.write_bytes(data)


CACHE_INVALIDATIONS: dict[str, Callable[[RunDir], object]] = {
    "missing": lambda run: run.replay_cache.unlink(),
    "truncated": lambda run: os.truncate(run.replay_cache, 200),
    "corrupt": flip_cache_bit,
    "writable by others": lambda run: run.replay_cache.chmod(0o666),
    "log deleted": lambda run: run.events(1).unlink(),
    "log truncated": lambda run: os.truncate(run.events(1), 3000),
    "log rewritten": lambda run: run.events(1).write_bytes(run.events(0).read_bytes()),
    "rotated log restored": lambda run: shutil.copy(run.events(1), f"{run.events(1)}.1"),
    "other manifest": lambda run: (run.manifest_path.unlink(), run.create(replace(MANIFEST, group_size=3))),
}


@pytest.mark.parametrize("invalidation", CACHE_INVALIDATIONS)
def test_missing_corrupt_stale_or_world_writable_replay_cache_is_ignored(
    recorded_run: RunDir, invalidation: str
) -> None:
    update_replay_cache(recorded_run)
    CACHE_INVALIDATIONS[invalidation](recorded_run)
    assert load_replay(recorded_run) is None
    assert read_run(recorded_run) == read_run(recorded_run, use_cache=False)


def test_replay_cache_from_different_code_version_is_ignored(
    recorded_run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    update_replay_cache(recorded_run)
    monkeypatch.setattr(replay_cache, "code_fingerprint", lambda: "another version")
    assert load_replay(recorded_run) is None


def test_replay_cache_containing_object_of_disallowed_class_is_ignored(recorded_run: RunDir) -> None:
    update_replay_cache(recorded_run)
    replay = load_replay(recorded_run)
    assert replay is not None
    save_replay(recorded_run, replay._replace(notices=[random.Random(0)]))  # type: ignore[list-item]
    assert load_replay(recorded_run) is None


def test_replay_cache_stays_valid_after_run_directory_moves(recorded_run: RunDir, tmp_path: Path) -> None:
    expected = read_run(recorded_run)
    update_replay_cache(recorded_run)
    moved = RunDir(recorded_run.path.rename(tmp_path / "moved"))
    assert load_replay(moved) is not None
    assert read_run(moved) == expected
