"""Samples by position: each once an epoch, the same for everybody. Who wants to know what a step has read can see
it."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from launcher.data.mix import parse_mix
from launcher.data.phases import DataPosition, DatasetPosition, Phase
from launcher.data.samples import MixedDataset, TokenDataset
from tests.support.data_files import write_tokens
from tests.support.paths import REPOSITORY


@pytest.fixture
def folder(hostile_dir: Path) -> Path:
    """The numbers from 0 to 102 in three files: 25 samples of 4 + 1 tokens, and 2 tokens left."""
    write_tokens(hostile_dir / "a", range(10), range(10, 31))
    write_tokens(hostile_dir / "b", [31])
    write_tokens(hostile_dir / "c", range(32, 103))
    return hostile_dir


def test_samples_run_through_all_files(folder: Path) -> None:
    samples = TokenDataset(str(folder), 4, None)
    rows = samples.batch(0, len(samples) + 1).tolist()
    assert rows == [list(range(4 * n, 4 * n + 5)) for n in [*range(25), 0]]
    assert len(TokenDataset(str(folder / "c.bin"), 4, None)) == 17


def test_each_epoch_has_every_sample_once_in_an_order_of_its_own(folder: Path) -> None:
    samples = TokenDataset(str(folder), 4, 42)
    epochs = [samples.batch(25 * epoch, 25)[:, 0].tolist() for epoch in range(3)]
    assert all(sorted(epoch) == list(range(0, 100, 4)) for epoch in epochs)
    assert epochs[0] != epochs[1] != epochs[2] != sorted(epochs[2])
    assert TokenDataset(str(folder), 4, 43).batch(0, 25)[:, 0].tolist() != epochs[0]


def test_another_process_gets_the_same_sample(folder: Path) -> None:
    code = (
        "import sys; from launcher.data.samples import TokenDataset\n"
        "print(TokenDataset(sys.argv[1], 4, 42).batch(1_000_003, 2).tolist())"
    )
    said = subprocess.run(
        [sys.executable, "-c", code, str(folder)],
        cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip

    samples = TokenDataset(str(folder), 4, 42)
    samples.batch(7, 3)  # what was asked before makes no difference
    assert json.loads(said.stdout) == samples.batch(1_000_003, 2).tolist()


def test_too_little_data_is_refused(folder: Path) -> None:
    with pytest.raises(ValueError, match=r"has 103 tokens, but one sample needs 104"):
        TokenDataset(str(folder), 103, 42)
    with pytest.raises(ValueError, match="no token files"):
        TokenDataset(str(folder / "gone"), 4, 42)


def test_a_file_without_tokens_changes_nothing(folder: Path) -> None:
    write_tokens(folder / "b-empty", [])
    rows = TokenDataset(str(folder), 4, None).batch(0, 25).tolist()
    assert rows == [list(range(4 * n, 4 * n + 5)) for n in range(25)]


def test_files_are_open_only_while_they_are_read(folder: Path) -> None:
    """There may be more of them than a process may open, or map into its memory."""
    samples = TokenDataset(str(folder), 4, None)
    samples.batch(0, len(samples))
    assert "/c.bin" not in Path("/proc/self/maps").read_text()


def test_a_mix_has_the_samples_of_each_dataset_in_their_order(folder: Path) -> None:
    mix = MixedDataset(Phase(entries=parse_mix(f"{folder}/c=1,{folder}/a=3"), seq_len=4, samples=2, seed=42))
    rows = mix.batch(0, 40).tolist()
    assert [mix.batch(number, 1)[0].tolist() for number in range(40)] == rows
    for name, share in ("a", 30), ("c", 10):
        own = TokenDataset(str(folder / name), 4, 42).batch(0, share).tolist()
        assert [row for row in rows if row in own] == own


def test_the_place_of_a_sample_is_known(folder: Path) -> None:
    start = DataPosition(step=4, datasets=(DatasetPosition(path=f"{folder}/a", read=12),))
    mix = MixedDataset(
        Phase(entries=parse_mix(f"{folder}/c=1,{folder}/a=3"), seq_len=4, samples=2, seed=42, start=start)
    )
    for position in range(8, 20):
        file, first = mix.source(position)
        beginning = np.fromfile(file, np.uint16)[first : first + 1].tolist()
        assert mix.batch(position, 1)[0, :1].tolist() == beginning


def test_the_digest_of_the_data_is_that_of_released_versions(folder: Path) -> None:
    def digest(text: str) -> int:
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=7).digest())

    alone = Phase(entries=parse_mix("x", str(folder)), seq_len=4, samples=2, seed=42)
    assert MixedDataset(alone).digest == digest("([('a.bin', 31), ('b.bin', 1), ('c.bin', 71)], 4, 8, 42)")

    start = DataPosition.parse("", '[{"dataset":"a","seq_len":4,"samples":2,"last":5,"skipped":1}]')
    mix = replace(alone, entries=parse_mix("a=1,c=3"), start=start)
    assert mix.digest({"./outputs/assets/a": [("a.bin", 31)], "./outputs/assets/c": [("c.bin", 71)]}) == digest(
        "(([(('a', '1/4'), [('a.bin', 31)]), (('c', '3/4'), [('c.bin', 71)])], 10, [12, 0]), 4, 8, 42)"
    )
