"""A replay cache makes reading a run faster, and never changes the result."""

from __future__ import annotations

import gzip
import json
import os
import random
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import run_to_json
from launcher.run.directory import RunDir
from launcher.tracking import watcher as watcher_module
from launcher.tracking.replay_cache import (
    PRIVATE_CACHE_SECONDS,
    claim_stale_cache,
    load_replay,
    private_cache_path,
    shared_cache_path,
)
from launcher.tracking.watcher import (
    SETTLE_SECONDS,
    STALE_CACHE_SECONDS,
    Watcher,
    load_run_state,
    update_replay_cache,
)
from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import timestamped_lines
from tests.support.runs import MANIFEST


@pytest.fixture(autouse=True)
def _private_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "private"))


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
    data = bytearray(shared_cache_path(run).read_bytes())
    data[len(data) // 2] ^= 1
    shared_cache_path(run).write_bytes(data)


def shift_position(run: RunDir) -> None:
    stored = json.loads(shared_cache_path(run).read_text())
    stored["positions"]["lighthouse.log"][1] -= 1
    shared_cache_path(run).write_text(json.dumps(stored))


CACHE_INVALIDATIONS: dict[str, Callable[[RunDir], object]] = {
    "missing": lambda run: shared_cache_path(run).unlink(),
    "truncated": lambda run: os.truncate(shared_cache_path(run), 200),
    "corrupt": flip_cache_bit,
    "only claimed": lambda run: os.truncate(shared_cache_path(run), 0),
    "other JSON": lambda run: shared_cache_path(run).write_text("[1]"),
    "position changed": shift_position,
    "log deleted": lambda run: run.events(1).unlink(),
    "log truncated": lambda run: os.truncate(run.events(1), 3000),
    "log rewritten": lambda run: run.events(1).write_bytes(run.events(0).read_bytes()),
    "rotated log restored": lambda run: shutil.copy(run.events(1), f"{run.events(1)}.1"),
    "other manifest": lambda run: (run.manifest_path.unlink(), run.create(replace(MANIFEST, group_size=3))),
}


@pytest.mark.parametrize("invalidation", CACHE_INVALIDATIONS)
def test_missing_corrupt_or_stale_replay_cache_is_ignored(recorded_run: RunDir, invalidation: str) -> None:
    update_replay_cache(recorded_run)
    CACHE_INVALIDATIONS[invalidation](recorded_run)
    assert load_replay(recorded_run) is None
    assert read_run(recorded_run) == read_run(recorded_run, use_cache=False)


def test_released_replay_cache_gives_same_result_as_a_full_replay(recorded_run, monkeypatch):
    """The sample stands for the caches of users' runs, so a release must not replace it.

    If this fails, derive the new figure from the stored fields, or else increase CACHE_FORMAT.
    """
    cache = shared_cache_path(recorded_run)
    sample = REPOSITORY / "tests" / "formats" / cache.name
    if os.environ.get("REWRITE_GOLDEN") == "1" and not sample.exists():
        recovered_at = load_run_state(recorded_run).incidents[0].recovered_at
        with monkeypatch.context() as patch:
            patch.setattr("time.time", lambda: recovered_at + 1 + SETTLE_SECONDS)
            update_replay_cache(recorded_run)
        shutil.copy(cache, sample)

    cache.parent.mkdir(exist_ok=True)
    shutil.copy(sample, cache)
    assert load_replay(recorded_run).state.incidents
    assert read_run(recorded_run) == read_run(recorded_run, use_cache=False)


def test_only_a_large_backlog_makes_a_reader_update_the_cache(recorded_run, monkeypatch):
    expected = read_run(recorded_run)
    assert load_replay(recorded_run) is None

    monkeypatch.setattr(watcher_module, "CACHE_BACKLOG_BYTES", 1000)
    assert read_run(recorded_run) == expected
    written = shared_cache_path(recorded_run).stat().st_ino
    assert read_run(recorded_run) == expected
    assert shared_cache_path(recorded_run).stat().st_ino == written
    assert not private_cache_path(recorded_run).parent.exists()


def test_reader_works_if_it_cannot_save_the_cache(recorded_run, monkeypatch):
    expected = read_run(recorded_run)
    shared_cache_path(recorded_run).mkdir(parents=True)
    monkeypatch.setattr(watcher_module, "CACHE_BACKLOG_BYTES", 1000)
    assert read_run(recorded_run) == expected


def test_teammate_uses_the_owners_cache_in_any_time_zone(recorded_run, monkeypatch):
    update_replay_cache(recorded_run)
    monkeypatch.setattr(RunDir, "other_owner", "alice")
    monkeypatch.setattr(os, "geteuid", lambda: 4321)
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    assert load_replay(recorded_run).state.step == 119


def test_teammate_saves_a_private_cache_and_deletes_old_ones(recorded_run, monkeypatch):
    monkeypatch.setattr(RunDir, "other_owner", "alice")
    folder = private_cache_path(recorded_run).parent
    folder.mkdir(parents=True)
    for name, age in ("tft-1-a-replay-1.json", 1.1), ("tft-2-b-replay-1.json", 0.9), ("notes.json", 1.1):
        (folder / name).touch()
        os.utime(folder / name, (0, time.time() - age * PRIVATE_CACHE_SECONDS))
    before = sorted(recorded_run.path.rglob("*"))

    update_replay_cache(recorded_run)

    assert load_replay(recorded_run) is not None
    assert sorted(recorded_run.path.rglob("*")) == before
    assert set(os.listdir(folder)) == {private_cache_path(recorded_run).name, "tft-2-b-replay-1.json", "notes.json"}


def test_one_launcher_claims_a_cache_that_no_guardian_updates(recorded_run):
    update_replay_cache(recorded_run)
    assert not claim_stale_cache(recorded_run, STALE_CACHE_SECONDS)

    os.utime(shared_cache_path(recorded_run), (0, time.time() - STALE_CACHE_SECONDS - 1))
    assert [claim_stale_cache(recorded_run, STALE_CACHE_SECONDS) for _ in range(2)] == [True, False]
    assert load_replay(recorded_run) is not None


def test_compressed_log_is_not_applied_twice(recorded_run):
    events = recorded_run.events(1)
    Path(f"{events}.1.gz").write_bytes(gzip.compress(events.read_bytes()))
    events.write_text("")
    update_replay_cache(recorded_run)
    assert load_replay(recorded_run) is not None
    assert read_run(recorded_run) == read_run(recorded_run, use_cache=False)


def test_replay_cache_stays_valid_in_a_copy_of_the_run(recorded_run: RunDir, tmp_path: Path) -> None:
    expected = read_run(recorded_run)
    update_replay_cache(recorded_run)
    moved = RunDir(shutil.copytree(recorded_run.path, tmp_path / "moved"))
    assert load_replay(moved) is not None
    assert read_run(moved) == expected


@pytest.mark.parametrize("is_cached_before", [True, False])
def test_unreadable_text_log_disables_neither_the_cache_nor_the_guardian(recorded_run, tmp_path, is_cached_before):
    target = tmp_path / "clone.err"
    target.write_text("a line\n")
    log = recorded_run.log(0, "err")
    log.unlink(missing_ok=True)
    log.symlink_to(target)
    if is_cached_before:
        update_replay_cache(recorded_run)
    target.unlink()
    if not is_cached_before:
        update_replay_cache(recorded_run)

    assert load_replay(recorded_run) is not None
    with Watcher.for_run(recorded_run) as watcher:
        watcher.poll(final=True)
        snapshot = watcher.snapshot()
    assert not snapshot.has_unreadable_logs
    assert {finding.kind for finding in diagnose(snapshot)} & {"monitor_blind", "log_unreadable"} == {"log_unreadable"}
    log.unlink()
    assert load_replay(recorded_run) is not None


def test_unreadable_event_file_is_not_cached_as_empty(recorded_run):
    recorded_run.events(1).unlink()
    recorded_run.events(1).symlink_to("missing")
    update_replay_cache(recorded_run)
    assert load_replay(recorded_run) is None
