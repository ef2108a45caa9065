"""Where other nodes cache file names, the hooks keep every name's inode and copy only what a rollback may need.

`tests/nfs` checks the effect on real NFS. These tests make a local directory count as NFS.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from launcher.common.events import read_events
from launcher.extras.hooks import copies, file_systems
from launcher.extras.hooks.file_systems import FileSystem, file_system_of
from tests.support.fake_sleep import replace_sleep
from tests.support.hooked_scripts import HookedScript

#: Makes the hooks in the script's process detect NFS, and defines a training loop that calls ``save`` every two steps.
PRELUDE = """
import os, shutil, torch
hooks = torch.save.__globals__
file_systems = hooks["file_system_of"].__globals__
file_systems["_file_system_of_folder"] = lambda folder: file_systems["FileSystem"]("nfs4", 60)
copies = hooks["BackupCopier"].copy.__globals__
copy = copies["copy_with_metadata"]
copies["copy_with_metadata"] = lambda path, *more: (print("copying", os.path.basename(path)), copy(path, *more))

def state(step):
    return {"weight": torch.Weight(step), "model": 0, "param_groups": []}

def train(save):
    optimizer = torch.Optimizer(torch.Weight(0))
    for step in range(1, 8):
        optimizer.step()
        if step % 2 == 0:
            save(step)
"""
TWO_SHARDS = """
def save(step):
    torch.save(state(step), "shard-0.pt")
    if step == 6:
        os.kill(os.getpid(), 9)
    torch.save(state(step), "shard-1.pt")
"""


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Skip the launcher's waits for other nodes' caches, and return their durations."""
    seconds: list[float] = []
    replace_sleep(monkeypatch, seconds.append)
    return seconds


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waits: list[float]) -> HookedScript:
    monkeypatch.setattr(file_systems, "_file_system_of_folder", lambda folder: FileSystem("nfs4", 60))
    return HookedScript(tmp_path)


def cache_waits(waits: list[float]) -> list[float]:
    return [seconds for seconds in waits if seconds >= 1]  # `subprocess` sleeps too.


@pytest.mark.parametrize(
    "write", ['torch.save(state(step), "last.pt")', 'with open("last.pt", "wb") as file: torch.save(state(step), file)']
)
def test_overwritten_checkpoint_on_nfs_keeps_its_inode_and_gets_no_hard_link(script: HookedScript, write: str) -> None:
    code = f"""
def save(step):
    {write}
    save.held = getattr(save, "held", None) or open("last.pt")
    print("same file:", os.path.samestat(os.fstat(save.held.fileno()), status := os.stat("last.pt")), status.st_nlink)
train(save)
"""
    assert script.start(PRELUDE + code) == 0, script.output
    assert script.output.count("same file: True 1") == 3


@pytest.mark.parametrize(
    "save",
    [
        'torch.save(state(step), "new"); os.replace("new", "last.pt")',
        'torch.save(state(step), f"{step}.pt"); step > 2 and os.remove(f"{step - 2}.pt")',
        'step > 4 and os.remove(f"{step - 4}.pt"); torch.save(state(step), f"{step}.pt")',
        'os.mkdir(f"{step}"); torch.save(state(step), f"{step}/a.pt"); shutil.rmtree(f"{step - 2}", True)',
    ],
    ids=["own atomic rename", "previous file deleted after", "older file deleted before", "directory deleted after"],
)
def test_hooks_make_no_backup_copy_if_save_leaves_latest_checkpoint_intact(script: HookedScript, save: str) -> None:
    assert script.start(f"{PRELUDE}\ndef save(step): {save}\ntrain(save)") == 0, script.output
    assert "copying" not in script.output


def test_checkpoint_rollback_restores_backup_copy_and_waits_for_nfs_caches(
    script: HookedScript, waits: list[float]
) -> None:
    assert script.start(f"{PRELUDE}{TWO_SHARDS}\ntrain(save)") == -9
    script.resolve_open_saves()

    assert (script.folder / "shard-0.pt").read_bytes() == (script.folder / "shard-1.pt").read_bytes()
    assert script.latest_save().step == 4
    assert cache_waits(waits) == [60]


def test_backup_copy_over_time_budget_is_skipped_with_one_warning_and_rollback_only_alerts(
    script: HookedScript, waits: list[float]
) -> None:
    assert script.start(f"{PRELUDE}{TWO_SHARDS}\ncopies['MAX_BUDGET_SECONDS'] = -1\ntrain(save)") == -9
    before = (script.folder / "shard-0.pt").read_bytes()
    script.resolve_open_saves()

    assert script.output.count("is not protected") == 1
    assert (script.folder / "shard-0.pt").read_bytes() == before
    (alert,) = read_events(script.run.events(0).read_bytes())
    assert (alert.kind, alert.get("what"), alert.get("place")) == ("incomplete", str(script.folder / "shard-0.pt"), "")
    assert cache_waits(waits) == []


def test_checkpoint_rollback_restores_no_shard_if_one_has_no_backup(script: HookedScript) -> None:
    code = """
def save(step):
    for shard in range(3):
        if (step, shard) == (6, 2):
            os.kill(os.getpid(), 9)
        copies["MAX_BUDGET_SECONDS"] = -1 if (step, shard) == (6, 1) else 60
        torch.save(state(step), f"shard-{shard}.pt")
train(save)
"""
    assert script.start(PRELUDE + code) == -9
    script.resolve_open_saves()
    assert (script.folder / "shard-0.pt").read_bytes() == (script.folder / "shard-1.pt").read_bytes()


def test_backup_copy_that_would_miss_deadline_is_abandoned_after_first_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = [0.0]
    monkeypatch.setattr(copies, "CHUNK_BYTES", 10)
    monkeypatch.setattr(copies.time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(os, "fsync", lambda descriptor: clock.__setitem__(0, clock[0] + 1))
    (tmp_path / "large").write_bytes(bytes(1000))

    with open(tmp_path / "large") as source, open(tmp_path / "copy", "w") as target, pytest.raises(TimeoutError):
        copies.copy_contents(source.fileno(), target.fileno(), 1000, deadline=10)
    assert clock == [1]


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/data/last.pt", ("ext4", 0)),
        ("/nfs home/a/last.pt", ("nfs4", 60)),
        ("/nfs home/scratch/last.pt", ("lustre", 0)),
        ("/nfs homework/last.pt", ("ext4", 0)),
        ("/slow/last.pt", ("nfs", 600)),
        ("/bucket/last.pt", ("fuse.gcsfuse", 60)),
        ("/exported/a/last.pt", ("nfs", 60)),
    ],
)
def test_file_system_type_and_cache_time_of_path_come_from_mount_and_export_tables(
    tmp_path, monkeypatch, path, expected
) -> None:
    (tmp_path / "mounts").write_text(
        "/dev/sda / ext4 rw 0 0\n"
        "auto /nfs\\040home autofs rw 0 0\n"
        "server:/ /nfs\\040home nfs4 rw,vers=4.2 0 0\n"
        "mds:/fs /nfs\\040home/scratch lustre rw 0 0\n"
        "server:/slow /slow nfs rw,acdirmax=600 0 0\n"
        "bucket /bucket fuse.gcsfuse rw 0 0\n"
    )
    (tmp_path / "etab").write_text("/exported\t10.0.0.0/24(rw,sync)\n")
    monkeypatch.setattr(file_systems, "MOUNT_TABLE", str(tmp_path / "mounts"))
    monkeypatch.setattr(file_systems, "EXPORT_TABLE", str(tmp_path / "etab"))
    monkeypatch.setattr(file_systems, "_file_system_of_folder", file_systems._file_system_of_folder.__wrapped__)

    assert file_system_of(path) == expected
