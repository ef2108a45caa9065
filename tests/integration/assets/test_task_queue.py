"""Imports through the task queue, with threads in place of Slurm tasks, and the progress that an import reports."""

from __future__ import annotations

import contextlib
import errno
import gzip
import os
import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.assets import convert, import_progress, on_cluster, token_writer, workers
from launcher.assets.conversion import Converter
from launcher.assets.formats.documents import DocumentReader, ReadOptions
from launcher.assets.hub import translate_hub_errors
from launcher.assets.on_cluster import ArrayStatus
from launcher.common.errors import KitError, UsageError
from launcher.data.completeness import find_gaps
from tests.support.data_files import write_tokens
from tests.support.dataset_imports import import_text
from tests.support.text_shards import dataset_files, write_shards, write_tokenizer


class ThreadArray:
    """Runs every task twice at once, like a requeued task whose old node still works. Cancelling has no effect."""

    def __init__(self, pool, tasks, polls=10**6):
        self.pool, self.tasks, self.polls = pool, tasks, polls

    def prepare(self, dataset, inputs):
        pass

    def submit(self, work, logs):
        self.futures = [self.pool.submit(work, task, self.tasks) for task in [*range(self.tasks)] * 2]

    def status(self):
        self.polls -= 1
        if self.polls < 0:
            raise KeyboardInterrupt
        return ArrayStatus(not all(future.done() for future in self.futures), "")

    def describe_failure(self):
        return "killed"

    def cancel(self):
        pass


@pytest.fixture
def pool(monkeypatch):
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)
    monkeypatch.setattr(on_cluster, "POLL_INTERVAL_SECONDS", 0.005)
    with ThreadPoolExecutor(32) as pool:
        yield pool


@pytest.mark.parametrize("seed", range(6))
def test_dataset_equals_local_import_despite_killed_duplicate_and_leftover_tasks(tmp_path, pool, monkeypatch, seed):
    rng = random.Random(seed)
    files, tokenizer = write_shards(tmp_path / "raw", 7), write_tokenizer(tmp_path / "tokenizer")
    expected = dataset_files(import_text(tmp_path, "local", files, tokenizer, print))
    kills = rng.choices([True, False], k=8)
    convert_file = Converter.convert

    def convert_or_die(self, name, path, source, folder):
        if next(fates, False):
            (folder / f"{name}.bin").write_bytes(b"half")
            raise SystemExit
        return convert_file(self, name, path, source, folder)

    fates = iter(kills)
    monkeypatch.setattr(Converter, "convert", convert_or_die)
    folder = tmp_path / "assets/web"
    for _ in range(3):
        array = ThreadArray(pool, rng.randint(1, 3), polls=rng.randrange(6))
        reading = ReadOptions(end_token=rng.choice([None, ""]))
        with contextlib.suppress(KeyboardInterrupt, KitError):
            import_text(tmp_path, "web", files, tokenizer, print, reading, array=array)
        assert list(find_gaps(folder)) or dataset_files(folder).keys() == expected.keys()

    fates = iter(())
    import_text(tmp_path, "web", files, tokenizer, print, array=ThreadArray(pool, seed) if seed else None)
    pool.shutdown()
    assert dataset_files(folder) == expected
    assert not list(find_gaps(folder))


def test_files_of_orphaned_tasks_are_kept_with_their_warnings_and_tokenizer(tmp_path, pool):
    files, tokenizer = write_shards(tmp_path / "raw", 2), write_tokenizer(tmp_path / "tokenizer")
    files[0].write_text('{"text": "one"}\n{"text": null}\n')
    with pytest.raises(KeyboardInterrupt):
        import_text(tmp_path, "web", files, tokenizer, print, array=ThreadArray(pool, 1, polls=0))
    pool.shutdown()

    lines = []
    with pytest.raises(UsageError, match="built with a different tokenizer"):
        import_text(tmp_path, "web", files, write_tokenizer(tmp_path / "other", 280), lines.append)
    assert len(dataset_files(import_text(tmp_path, "web", files, tokenizer, lines.append))) == 6
    (warning,) = lines
    assert "skipped 1 of 2 records" in warning


def test_tasks_report_unusable_and_empty_inputs_like_local_import(tmp_path, pool):
    files, tokenizer = write_shards(tmp_path / "raw", 3), write_tokenizer(tmp_path / "tokenizer")
    files[0].write_text('{"body": "one"}\n' * 70_000)  # A small file is rejected before any task starts.
    files[1].write_text("")
    with pytest.raises(UsageError, match='has no field "text"'):
        import_text(tmp_path, "web", files, tokenizer, print, array=ThreadArray(pool, 2))
    folder = import_text(tmp_path, "web", files[1:], tokenizer, print, array=ThreadArray(pool, 2))
    assert [index.stem for index in folder.glob("*.idx")] == ["part-2"]
    assert not list(find_gaps(folder))


def test_tasks_import_a_folder_like_a_local_import(tmp_path, pool):
    write_shards(tmp_path / "raw", 3)
    arguments = [tmp_path / "raw"], write_tokenizer(tmp_path / "tokenizer"), print
    expected = dataset_files(import_text(tmp_path, "local", *arguments))
    assert dataset_files(import_text(tmp_path, "web", *arguments, array=ThreadArray(pool, 1))) == expected


def test_remaining_time_is_known_before_any_file_finishes_and_excludes_queue_wait(tmp_path, monkeypatch):
    times = iter([0, 5000, 5060, 5120])
    monkeypatch.setattr(import_progress, "time", SimpleNamespace(monotonic=lambda: next(times)))
    meter = import_progress.ImportProgress({"a": 100, "b": 300}, tmp_path)
    assert str(meter.measure()) == "0% tokenized"
    (tmp_path / "a").write_text("0.25")
    (tmp_path / "b").write_text("0.25")
    assert str(meter.measure()) == "25% tokenized, about 0:03:00 left"
    meter.finish("a")
    (tmp_path / "b").write_text("")
    assert meter.measure().fraction == 175 / 400


def test_worker_records_its_position_in_compressed_file(tmp_path, monkeypatch):
    monkeypatch.setattr(import_progress, "RECORD_INTERVAL_SECONDS", 0)
    file, record = tmp_path / "a.jsonl.gz", tmp_path / "position"
    file.write_bytes(
        gzip.compress("".join(f'{{"text": "{os.urandom(30_000).hex()}"}}\n' for _ in range(200)).encode(), 1)
    )
    chunks = import_progress.record_position(DocumentReader(file).chunks(), file, record)
    positions = [float(record.read_text()) for number, _ in enumerate(chunks) if number in (50, 150)]
    assert positions == pytest.approx([0.25, 0.75], abs=0.2)


def test_long_local_import_suggests_tasks_once_and_respects_thread_limit(tmp_path, pool, monkeypatch):
    monkeypatch.setenv("RAYON_NUM_THREADS", "1")
    monkeypatch.setattr(import_progress, "REPORT_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(convert, "LONG_IMPORT_SECONDS", 0)
    lines = []
    import_text(tmp_path, "web", write_shards(tmp_path / "raw", 4), write_tokenizer(tmp_path / "t"), lines.append)
    assert lines[0].endswith("4, 1 at a time")
    assert sum("--tasks" in line for line in lines) == 1
    with workers.worker_pool(1) as processes:
        assert processes.submit(os.getenv, "RAYON_NUM_THREADS").result() == "1"


@pytest.mark.parametrize(
    ("sizes", "cores", "is_faster"),
    [([100], 1, False), ([100] * 8, 16, False), ([100] + [1] * 30, 4, False), ([100] * 30, 4, True)],
)
def test_tasks_are_faster_only_if_the_largest_input_takes_less_than_the_local_import(tmp_path, sizes, cores, is_faster):
    progress = import_progress.ImportProgress({str(number): size for number, size in enumerate(sizes)}, tmp_path)
    assert progress.is_faster_in_tasks(cores) is is_faster


def test_long_import_with_one_file_left_does_not_suggest_tasks(tmp_path, pool, monkeypatch):
    monkeypatch.setenv("RAYON_NUM_THREADS", "1")
    monkeypatch.setattr(import_progress, "REPORT_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(convert, "LONG_IMPORT_SECONDS", -1)
    lines = []
    import_text(tmp_path, "web", write_shards(tmp_path / "raw", 1), write_tokenizer(tmp_path / "t"), lines.append)
    assert "0% tokenized" in lines
    assert not any("--tasks" in line for line in lines)


def test_writer_memory_stays_flat_and_index_is_correct_across_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(token_writer, "BLOCK_ITEMS", 500)
    encoder = SimpleNamespace(vocab_size=300, encode=iter)
    peaks = []
    for count in (3000, 30_000):
        documents = [[number % 299] * (1 + number % 3) for number in range(count)]
        writer = token_writer.TokenFileWriter(tmp_path / "a", encoder)
        tracemalloc.start()
        writer.write((document, True) for document in documents)
        writer.close()
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        if count == 3000:
            write_tokens(tmp_path / "expected/a", *documents)
            assert dataset_files(tmp_path) == dataset_files(tmp_path / "expected")
    assert writer.max_token_id == 298
    assert peaks[1] < peaks[0] + 50_000


def fill_disk():
    Path("/dev/full").write_text("a")


def exceed_quota_in_xet():
    raise RuntimeError(f"Data processing error: IO Error: Disk quota exceeded (os error {errno.EDQUOT})")


@pytest.mark.parametrize("download", [fill_disk, exceed_quota_in_xet])
def test_download_that_fills_disk_advises_freeing_space(download):
    with pytest.raises(KitError, match=r"(No space left|quota exceeded).*Free some"), translate_hub_errors("a/b"):
        download()
