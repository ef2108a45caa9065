"""Random chains of resumes read exactly the samples that their plans announce, at a constant cost."""

from __future__ import annotations

import json
import random
import re
import shutil
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from launcher.checkpoints import on_disk
from launcher.common.errors import UsageError
from launcher.data.mix import parse_mix
from launcher.data.phases import Phase
from launcher.data.samples import MixedDataset, TokenDataset
from launcher.preflight import saved_run
from tests.support import resumes
from tests.support.resumes import Submitted, submit, write_dataset

ANNOUNCEMENT = re.compile(r"(?m)^dataset (\S+) .*at sample ([\d,]+) of ([\d,]+)(?: in epoch (\d+))?$")


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resumes.set_up(tmp_path, monkeypatch)


@dataclass
class Disk:
    """Datasets on disk, each with a number that identifies its contents independently of the launcher."""

    rng: random.Random
    contents: dict[str, int] = field(default_factory=dict)
    """The contents at each current path."""

    def new_path(self) -> str:
        return f"data/{self.rng.randrange(10**9)}/{self.rng.choice(['train', 'web', 'code'])}{self.rng.randrange(999)}"

    def create(self, path: str = "") -> str:
        path = path or self.new_path()
        self.contents[path] = number = self.rng.randrange(10**9)
        shutil.rmtree(path, ignore_errors=True)
        write_dataset(path, number, [self.rng.randrange(300, 900) for _ in range(2)])
        return path

    def relocate(self, path: str) -> str:
        """Copy or move a dataset."""
        new_path = self.new_path()
        shutil.copytree(path, new_path)
        if self.rng.random() < 0.5:
            shutil.rmtree(path)
        self.contents[new_path] = self.contents.pop(path)
        return new_path


@dataclass(frozen=True)
class Training:
    """The data settings and the tokens consumed, as a user who has read every sample would count them."""

    weights: dict[str, int]
    seq_len: int = 8
    batch: int = 4
    seed: int = 0
    step: int = 0
    read: Counter[int] = field(default_factory=Counter)

    @property
    def flags(self) -> list[str]:
        return [
            f"--training.dataset={','.join(f'{path}={weight}' for path, weight in self.weights.items())}",
            f"--training.seq_len={self.seq_len}",
            f"--training.global_batch_size={self.batch}",
            f"--debug.seed={self.seed}",
        ]


def train(run: Submitted, training: Training, disk: Disk, steps: int) -> Training:
    """Read the next steps, and assert that each dataset supplies its samples in order, with no gap or repetition."""
    data, read = MixedDataset(run.phase), training.read.copy()
    datasets = {path: TokenDataset(path, training.seq_len, training.seed) for path in training.weights}
    for position in range(training.step * training.batch, (training.step + steps) * training.batch):
        path = str(Path(data.source(position)[0]).parent)
        number = read[disk.contents[path]] // training.seq_len
        assert data.batch(position, 1).tolist() == datasets[path].batch(number, 1).tolist()
        read[disk.contents[path]] += training.seq_len
    return replace(training, step=training.step + steps, read=read)


def assert_announced(run: Submitted, training: Training, disk: Disk) -> None:
    assert f"at step {training.step + 1}: {100 - training.step} of 100 steps remain" in run.text
    announced = {
        path: (int(epoch or 1) - 1) * int(size) + int(sample) - 1
        for path, sample, size, epoch in ANNOUNCEMENT.findall(run.text)
    }
    assert announced == {path: training.read[disk.contents[path]] // training.seq_len for path in training.weights}


def assert_trainer_loads(run: Submitted) -> None:
    saved = on_disk.read_contents(Path(run.config.checkpoint.initial_load_path))
    assert run.phase.start.accepts(saved.step, MixedDataset(run.phase).digest)


def with_relocated_data(training: Training, disk: Disk) -> Training:
    weights = training.weights.items()
    return replace(training, weights={disk.relocate(p) if disk.rng.random() < 0.4 else p: w for p, w in weights})


def with_other_settings(training: Training, disk: Disk) -> Training:
    rng = disk.rng
    paths = rng.sample(sorted(disk.contents), rng.randint(1, 3))
    options = [
        training,
        replace(training, weights={path: rng.randint(1, 5) for path in paths}),
        replace(training, weights={**training.weights, disk.create(): 2}),
        replace(training, seq_len=rng.choice([4, 6, 12])),
        replace(training, batch=rng.choice([2, 3, 5])),
        replace(training, seed=rng.randrange(3)),
    ]
    return rng.choice(options)


def resume_argument(run: Submitted, checkpoint: Path, rng: random.Random) -> str | Path:
    """Return an argument for --resume, after possibly archiving the checkpoint or purging its run's files."""
    choice = rng.randrange(4) if (checkpoint / "run.json").exists() else 0
    if choice == 1:
        return checkpoint.rename(f"archive-{run.name}")
    if choice == 2:
        run.run.manifest_path.unlink()
        run.run.config.unlink()
    return run.name


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(n, marks=pytest.mark.release) for n in range(8, 20))])
def test_every_resume_in_random_chain_reads_samples_that_submit_reports_and_rejects_changed_data(seed: int) -> None:
    disk = Disk(rng := random.Random(seed))
    paths = [disk.create() for _ in range(3)]
    training = Training({path: rng.randint(1, 5) for path in paths[: rng.randint(1, 3)]})
    run = submit(*training.flags)
    is_released = rng.random() < 0.3
    if is_released:
        run.make_released()

    for _ in range(6):
        source: str | Path = run.name
        if not training.step or rng.random() < 0.8:  # Otherwise the run stops before its first save.
            training = train(run, training, disk, rng.randint(1, 6))
            source = resume_argument(run, run.save(training.step, has_run_files=not is_released), rng)
        is_released = False

        skip = rng.choice([0, 0, 0, 2])
        training = replace(training, read=train(run, training, disk, skip).read)
        old_flags, flags = training.flags, []
        if rng.random() < 0.15:  # A purge or a new import changes a dataset in place.
            disk.create(rng.choice(sorted(training.weights)))
            with pytest.raises(UsageError, match=r"sample order is lost.*allow_changed_data"):
                submit(resume=source, skip=skip)
            flags = ["--training.allow_changed_data"]
        else:
            training = with_other_settings(with_relocated_data(training, disk), disk)

        run = submit(*flags, *(flag for flag in training.flags if flag not in old_flags), resume=source, skip=skip)
        assert_announced(run, training, disk)
        assert_trainer_loads(run)
    train(run, training, disk, 3)


@pytest.mark.parametrize("seed", range(8))
def test_resumes_with_moved_data_read_the_samples_of_an_uninterrupted_run(seed: int) -> None:
    disk = Disk(rng := random.Random(seed))
    training = Training({disk.create(): rng.randint(1, 5) for _ in range(rng.randint(1, 4))})
    run = submit(*training.flags)
    uninterrupted = run.samples(1, 30)

    read: list[list[int]] = []
    step = 0
    for stop in sorted(rng.sample(range(1, 30), 4)):
        read += run.samples(step + 1, stop)
        step = stop
        source = resume_argument(run, run.save(stop), rng)
        training = with_relocated_data(training, disk)
        run = submit(*training.flags, resume=source)
        assert_trainer_loads(run)
    assert read + run.samples(step + 1, 30) == uninterrupted


def test_manifest_size_does_not_grow_with_number_of_resumes() -> None:
    disk = Disk(random.Random(0))
    run = submit(*Training({disk.create(): 1 for _ in range(4)}, batch=16).flags)
    sizes = []
    for step in range(1, 13):
        run.save(step)
        run = submit(f"--optimizer.lr={step}e-5", resume=run.name, skip=1)
        sizes.append(run.run.manifest_path.stat().st_size)
    assert max(sizes) - sizes[1] < 60, "the manifest may grow only by the digits of larger numbers"


def test_export_defaults_traverse_resume_chain_of_older_release_only_until_next_resume_stores_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Path("chat").mkdir()
    Path("chat/config.json").write_text('{"max_position_embeddings": 131072, "eos_token_id": [1, 7]}')
    flags = ["--checkpoint.initial_load_path=chat"]
    phases: list[dict[str, object]] = []
    for step in range(1, 21):
        run = submit().make_released(extra_args=[*flags])
        checkpoint = run.save(step, has_run_files=False)
        phases.append({"dataset": "a", "seq_len": 8, "samples": 4, "first": step - 1, "last": step, "skipped": 1})
        flags += [f"--checkpoint.initial_load_path={checkpoint}", f"--training.phases={json.dumps(phases)}"]

    visited: list[Path] = []
    find = saved_run.find_saving_run
    monkeypatch.setattr(saved_run, "find_saving_run", lambda folder: visited.append(folder) or find(folder))  # type: ignore[func-returns-value]
    defaults = saved_run.collect_export_defaults([checkpoint])
    assert (defaults.context_length, defaults.eos_token_ids, len(visited)) == (131072, [1, 7], 21)

    resumed = submit(resume=run.name)
    from_start = Phase(entries=parse_mix("a"), seq_len=8, samples=4, seed=0)
    assert resumed.samples(21, 21) == MixedDataset(from_start).batch((20 + 19) * 4, 4).tolist()
    assert len(resumed.run.manifest().extra_args) < 8

    visited.clear()
    assert saved_run.collect_export_defaults([resumed.save(30)]) == defaults
    assert len(visited) == 1
