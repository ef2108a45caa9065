"""A run that has saved continues from the whole of one of its own checkpoints, or stops and changes nothing.

Each row of the table gets a copy of one run. Groups of two real ranks then load it at the same time, in two attempts.
"""

from __future__ import annotations

import contextlib
import copy
import errno
import hashlib
import json
import multiprocessing
import os
import re
import shutil
from dataclasses import asdict
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import pytest

from launcher.checkpoints import on_disk
from launcher.common.protocol.exit_causes import CORRUPT_INITIAL_CHECKPOINT, Cause, ExitInfo, RankExit
from launcher.jobs.run_checkpoints import locate_checkpoint
from launcher.run.directory import Outputs, RunDir
from launcher.train.checkpoint import CorruptCheckpointError, VerifyingReader
from launcher.train.runtime.error_file import format_error
from launcher.train.runtime.recorder import Recorder
from tests.support.real_groups import RANKS, Rank, run_groups
from tests.support.runs import MANIFEST
from tests.support.short_training import METHOD_FLAGS

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

FLAGS = (
    "--training.steps=12",
    "--checkpoint.interval=4",
    "--checkpoint.keep_latest_k=0",
    "--model.sizes.n_layers=2",
    "--experimental.custom_import=tests.support.edited_models",
)
VARIANTS = {
    **METHOD_FLAGS,
    "pipeline": ("--parallelism.pipeline_parallel_degree=2", "--training.local_batch_size=2"),
}
CRASH, MISMATCH = Cause.CRASH, Cause.MISMATCH


# -- Faults of the files, which one process applies for all --------------------------------------


@contextlib.contextmanager
def hide(pattern, folder):
    paths = sorted(folder.glob(pattern))
    assert paths
    for number, path in enumerate(paths):
        path.rename(folder / f"hidden-{number}")
    yield
    for number, path in enumerate(paths):
        (folder / f"hidden-{number}").rename(path)


@contextlib.contextmanager
def edit_bytes(pattern, edit, folder):
    originals = {path: path.read_bytes() for path in folder.glob(pattern)}
    assert originals
    for path, content in originals.items():
        path.write_bytes(edit(content))
    yield
    for path, content in originals.items():
        path.write_bytes(content)


def truncate(content):
    return content[: len(content) // 2]


def flip_bits(content):
    flipped = bytearray(content)
    flipped[::997] = bytes(byte ^ 1 for byte in flipped[::997])
    return flipped


@contextlib.contextmanager
def add_user_files(folder):
    for name in "model.safetensors", "config.json":
        (folder / "checkpoint/step-12" / name).write_text("mine")
    yield


# -- Faults of a process -------------------------------------------------------------------------


def fail_reads(error, steps, rank):
    """Make one rank fail to read the shards of ``steps``."""
    read = VerifyingReader._slice_file

    def read_or_fail(reader, file, info):
        if rank.index == 1 and on_disk.step_in_name(reader.path) in steps:
            raise error
        return read(reader, file, info)

    return patch.object(VerifyingReader, "_slice_file", read_or_fail)


def fail_until_fallback(rank):
    """End an outage between the reads of the latest checkpoint and of the previous one."""
    read = VerifyingReader._slice_file
    is_over = False

    def read_or_fail(reader, file, info):
        nonlocal is_over
        is_over |= on_disk.step_in_name(reader.path) < 12
        if not is_over:
            raise IO_ERROR
        return read(reader, file, info)

    return patch.object(VerifyingReader, "_slice_file", read_or_fail)


def lack_memory_for_metadata(rank):
    return patch.object(on_disk, "_read_metadata", side_effect=MemoryError)


def no_fault(_):
    return contextlib.nullcontext()


class Row(NamedTuple):
    outcomes: tuple
    """For each attempt, the step at which the groups continue, or the cause with which they exit."""
    files: object = no_fault
    process: object = no_fault
    edit: tuple = ()
    is_lasting: bool = False
    """Whether the fault also affects the second attempt."""
    message: str = ""
    damaged: tuple = ()
    """The checkpoints that may and must be renamed."""


IO_ERROR = OSError(errno.EIO, os.strerror(errno.EIO))
ALL = (4, 8, 12)
LATEST_SHARD = "checkpoint/step-12/__1_0.distcp"
ALL_SHARDS = "checkpoint/*/__1_0.distcp"
STOPS = "it does not start over. If it stops, restore a checkpoint and run `launcher submit --resume"

TABLE = {
    "no fault": Row((12,)),
    "added files": Row((12,), add_user_files),
    # Innocent causes that pass.
    "all shards hidden": Row((CRASH, 12), partial(hide, ALL_SHARDS), message="__1_0.distcp is missing"),
    "latest shard hidden": Row((CRASH, 12), partial(hide, LATEST_SHARD)),
    "latest metadata hidden": Row((CRASH, 12), partial(hide, "checkpoint/step-12/.metadata")),
    "latest checkpoint hidden": Row((CRASH, 12), partial(hide, "checkpoint/step-12")),
    "folder unmounted": Row((CRASH, 12), partial(hide, "checkpoint")),
    "unfinished copy": Row((CRASH, 12), partial(edit_bytes, "checkpoint/step-12/*", truncate)),
    "I/O error": Row((CRASH, 12), process=partial(fail_reads, IO_ERROR, (12,)), message="Input/output error"),
    "no memory for a tensor": Row((CRASH, 12), process=partial(fail_reads, MemoryError(), (12,))),
    "no memory for the metadata": Row((CRASH, 12), process=lack_memory_for_metadata, message="MemoryError"),
    "outage ends during the fallback": Row((CRASH, 12), process=fail_until_fallback, is_lasting=True),
    # Innocent causes that last.
    "all shards gone": Row((CRASH, CRASH), partial(hide, ALL_SHARDS), is_lasting=True, message=STOPS),
    "all checkpoints gone": Row((CRASH, CRASH), partial(hide, "checkpoint/*"), is_lasting=True, message=STOPS),
    "lasting I/O error": Row((CRASH, CRASH), process=partial(fail_reads, IO_ERROR, ALL), is_lasting=True),
    "latest checkpoint gone": Row((CRASH, 8), partial(hide, "checkpoint/step-12"), is_lasting=True),
    # Edits, which the user undoes.
    "other optimizer": Row((MISMATCH, 12), edit=("--model.name=sgd",), message="load only the weights with --from"),
    "frozen layer": Row((MISMATCH, 12), edit=("--model.name=frozen",), message="optimizer.layers.1.feed_forward."),
    "fewer layers": Row((MISMATCH, 12), edit=("--model.sizes.n_layers=1",), message="tensor model.layers.1."),
    "more layers": Row((MISMATCH, 12), edit=("--model.sizes.n_layers=3",), message="tensor model.layers.2."),
    "wider layers": Row((MISMATCH, 12), edit=("--model.sizes.dim=64",), message="has the shape"),
    # Real damage.
    "latest corrupt": Row((8,), partial(edit_bytes, LATEST_SHARD, flip_bits), is_lasting=True, damaged=(12,)),
    "latest shard gone": Row((CRASH, 8), partial(hide, LATEST_SHARD), is_lasting=True, damaged=(12,)),
    "latest unreadable": Row((CRASH, 8), process=partial(fail_reads, IO_ERROR, (12,)), is_lasting=True, damaged=(12,)),
    "all corrupt": Row((CRASH, CRASH), partial(edit_bytes, ALL_SHARDS, flip_bits), is_lasting=True, message=STOPS),
}


def hash_checkpoints(folder):
    files = filter(os.path.isfile, (folder / "checkpoint").rglob("*"))
    return {str(file.relative_to(folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def try_loading(rank, components, folder):
    """Return the outcome of a new attempt, and the error or the hash of the loaded weights."""
    from launcher.train.gradients.weight_hash import weight_hash
    from launcher.train.step.save_schedule import CheckpointSchedule

    config = copy.deepcopy(components.config)
    config.job.dump_folder = str(folder)
    config.checkpoint.enable = False  # Loading needs no writer.
    recorder = Recorder(str(RunDir(folder).events(rank.group)), replica=rank.group, rank=rank.index, attempt=2)
    saves = CheckpointSchedule(
        config, components.model, components.batches, recorder, components.sizes, components.settings
    )
    try:
        return saves.load(), weight_hash(components.model.parameters())
    except RankExit as error:
        return error.exit_info.cause, str(error)
    finally:
        recorder.flush()


def run_row(rank, barrier, source, flags, name):
    row = TABLE[name]
    folder = rank.folder / name
    is_leader = rank.group == rank.index == 0
    edited = Rank(rank.folder, rank.group, rank.index, (*flags, *row.edit)) if row.edit else rank
    if is_leader:
        shutil.copytree(source, folder)

    attempts = []
    for number in range(len(row.outcomes)):
        has_fault = number == 0 or row.is_lasting
        with contextlib.ExitStack() as faults:
            if has_fault:
                faults.enter_context(row.process(rank))
            if has_fault and is_leader:
                faults.enter_context(row.files(folder))
            before = hash_checkpoints(folder) if is_leader else {}
            barrier.wait(100)
            attempts.append(try_loading(rank, (edited if has_fault else rank).components, folder))
            barrier.wait(100)
            is_last = number == len(row.outcomes) - 1
            if is_leader:
                for step in row.damaged if is_last else ():
                    (folder / f"checkpoint/step-{step}.damaged").rename(folder / f"checkpoint/step-{step}")
                assert hash_checkpoints(folder) == before, f"{name}: attempt {number + 1} changed the checkpoints"
    return attempts


def run_table(barrier, source, flags, names, rank):
    from launcher.train import wiring
    from launcher.train.extras.semi_sync import SemiSync, SyncProgress

    if rank.components.config.fault_tolerance.semi_sync_method:  # This adds DiLoCo's state to the model.
        progress = SyncProgress(rank.components)
        SemiSync(rank.components, wiring.start_membership(rank.components, progress), progress)
    return {name: run_row(rank, barrier, source, flags, name) for name in names}


def train_and_hash(rank):
    from launcher.train.gradients.weight_hash import weight_hash

    rank.train()
    return weight_hash(rank.components.model.parameters())


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("variant", "groups"),
    [
        ("hsdp", 1),
        ("hsdp", 2),
        *(pytest.param(name, 2, marks=pytest.mark.release) for name in ("pipeline", "local-sgd", "diloco")),
    ],
)
def test_run_continues_from_a_whole_checkpoint_or_changes_nothing(tmp_path, variant, groups):
    flags = (*FLAGS, *VARIANTS[variant], f"--fault_tolerance.group_size={groups}")
    ranks = 4 if variant == "pipeline" else RANKS  # Each stage is sharded.
    source = tmp_path / "source"
    (final_hashes,) = run_groups(source, train_and_hash, *flags, groups=1, ranks=ranks)
    # Each stage of a pipeline needs a layer.
    names = [name for name in TABLE if (variant, name) != ("pipeline", "fewer layers")]
    barrier = multiprocessing.get_context("forkserver").Barrier(groups * ranks)
    scenario = partial(run_table, barrier, source, flags, names)

    for group in run_groups(tmp_path / "rows", scenario, *flags, groups=groups, ranks=ranks):
        for results, final_hash in zip(group, final_hashes, strict=True):
            for name, attempts in results.items():
                row = TABLE[name]
                assert tuple(outcome for outcome, _ in attempts) == row.outcomes, (name, attempts)
                assert row.message in attempts[0][1], name
                assert all(detail == final_hash for outcome, detail in attempts if outcome == 12), name


@pytest.mark.usefixtures("one_rank")
def test_run_with_uploads_names_the_command_that_continues_from_them(trainer, tmp_path, monkeypatch):
    trainer("--checkpoint.enable").run()
    shutil.rmtree(tmp_path / "run/checkpoint")
    monkeypatch.setenv("TFT_STORAGE", "s3://bucket/tft-1")
    with pytest.raises(RankExit, match=r"step-4 does not exist.*submit --resume s3://bucket/tft-1`"):
        trainer("--checkpoint.enable")


@pytest.mark.usefixtures("one_rank")
def test_resume_rejects_unfrozen_layers_and_warns_of_frozen_ones(trainer, tmp_path, capsys):
    def make(model, name, source=""):
        flags = ("--checkpoint.enable", FLAGS[-1], f"--model.name={model}", "--training.steps=2")
        initial = f"--checkpoint.initial_load_path={tmp_path}/{source}/checkpoint/step-2"
        resume = (initial, "--checkpoint.no_initial_load_model_only") if source else ()
        return trainer(*flags, *resume, name=name)

    make("frozen", "frozen").run()
    make("llama3", "plain").run()
    with pytest.raises(RankExit, match=r"optimizer\.layers\.1\.feed_forward.* is missing.* with --from") as stop:
        make("llama3", "unfreezes", "frozen")
    assert stop.value.exit_info.cause is MISMATCH
    assert make("frozen", "freezes", "plain").completed_steps == 2
    assert "do not use these tensors" in capsys.readouterr().err


@pytest.mark.usefixtures("one_rank")
def test_quorum_tries_an_unreadable_later_checkpoint_again_before_it_renames_it(trainer, tmp_path):
    flags = "--checkpoint.enable", "--checkpoint.interval=2"
    saves = trainer(*flags).shutdown.saves
    trainer(*flags).run()
    folder = tmp_path / "run"
    intact = hash_checkpoints(folder)
    for pattern in "checkpoint/step-4/*.distcp", "checkpoint/*/*.distcp":
        with hide(pattern, folder):
            assert saves.load_if_ahead(3) == 3
        assert hash_checkpoints(folder) == intact
    assert saves.load_if_ahead(3) == 4

    (folder / "checkpoint/step-4/__0_0.distcp").unlink()
    for names in {"step-2", "step-4"}, {"step-2", "step-4.damaged"}:
        assert saves.load_if_ahead(3) == 3
        assert set(os.listdir(folder / "checkpoint")) == names


@pytest.mark.usefixtures("one_rank")
def test_step_that_was_damaged_twice_is_saved_again_and_both_copies_are_kept(trainer, tmp_path):
    flags = "--checkpoint.enable", "--checkpoint.interval=2"
    folder = tmp_path / "run/checkpoint"
    shard = folder / "step-4/__0_0.distcp"
    trainer(*flags).run()
    for _ in range(2):
        shard.write_bytes(flip_bits(shard.read_bytes()))
        trainer(*flags).run()

    assert trainer(*flags).completed_steps == 4
    assert len(list(folder.glob("step-4*.damaged"))) == 2


@pytest.mark.usefixtures("one_rank")
def test_corrupt_initial_checkpoint_fails_with_advice_and_stays_unchanged(trainer, tmp_path):
    trainer("--checkpoint.enable", "--checkpoint.interval=2").run()
    source = (tmp_path / "run").rename(tmp_path / "source")
    shard = source / "checkpoint/step-4/__0_0.distcp"
    shard.write_bytes(flip_bits(shard.read_bytes()))
    before = hash_checkpoints(source)

    with pytest.raises(RankExit, match=r"step-4 is corrupt: .* replace that checkpoint with an intact copy") as raised:
        trainer("--checkpoint.enable", f"--checkpoint.initial_load_path={shard.parent}").run()
    assert raised.value.exit_info == ExitInfo(cause=Cause.ARGUMENTS, error=CORRUPT_INITIAL_CHECKPOINT)
    assert f"submit again with `--from {source}/checkpoint/step-2`" in str(raised.value)
    assert hash_checkpoints(source) == before

    with hide("checkpoint/step-4/*.distcp", source), pytest.raises(RankExit) as raised:
        trainer("--checkpoint.enable", f"--checkpoint.initial_load_path={shard.parent}")
    assert raised.value.exit_info.cause is CRASH, "a missing file may return"


@pytest.mark.usefixtures("one_rank")
def test_advice_for_a_corrupt_first_save_selects_the_checkpoint_that_the_run_resumed_from(trainer, tmp_path):
    def resume(checkpoint):
        initial = f"--checkpoint.initial_load_path={checkpoint}", "--checkpoint.no_initial_load_model_only"
        return "--checkpoint.enable", "--training.steps=6", *initial

    def follow_advice(name, *flags):
        with pytest.raises(RankExit, match="step-6 is corrupt") as raised:
            trainer(*flags, name=name)
        *_, path = re.findall(r"--resume ([^ `]+)", format_error(raised.value))
        return locate_checkpoint(Outputs(tmp_path), path, None, print).path

    trainer("--checkpoint.enable").run()
    source = tmp_path / "run/checkpoint/step-4"
    run = RunDir(tmp_path / "tft-2")
    trainer(*resume(source), name=run.name).run()
    manifest = {**asdict(MANIFEST), "initial_step": 4, "extra_args": resume(source)}
    run.manifest_path.write_text(json.dumps(manifest))
    shard = run.checkpoints / "step-6/__0_0.distcp"
    shard.write_bytes(flip_bits(shard.read_bytes()))

    with patch("launcher.train.components.read_manifest_if_present", return_value=None):
        assert follow_advice(run.name, *resume(source)) == source
    assert follow_advice("tft-3", *resume(shard.parent)) == source


def test_flipped_bit_anywhere_in_a_stored_tensor_raises_no_other_error_than_corruption(tmp_path):
    import torch
    import torch.distributed.checkpoint as dcp

    dcp.save({"weight": torch.ones(4)}, checkpoint_id=tmp_path, no_dist=True)
    (shard,) = tmp_path.glob("*.distcp")
    content = shard.read_bytes()
    detected = set()
    for offset, byte in enumerate(content):
        shard.write_bytes(content[:offset] + bytes([byte ^ 1]) + content[offset + 1 :])
        try:
            VerifyingReader(tmp_path).verify(0, 1)
        except CorruptCheckpointError:
            detected.add(offset)

    values = content.index(torch.ones(4).numpy().tobytes())
    assert detected >= set(range(values, values + 16))
