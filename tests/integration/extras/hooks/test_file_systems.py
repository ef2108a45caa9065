"""Where other nodes cache file names, the hooks keep every name's inode.

`tests/nfs` checks the effect on real NFS. These tests make a local directory count as NFS.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.extras.hooks import file_systems
from launcher.extras.hooks.file_systems import FileSystem, file_system_of
from tests.support.hooked_scripts import HookedScript

#: Makes the hooks in the script's process detect NFS, and defines a training loop that calls ``save`` every two steps.
PRELUDE = """
import os, torch
hooks = torch.save.__globals__
file_systems = hooks["file_system_of"].__globals__
file_systems["_file_system_of_folder"] = lambda folder: file_systems["FileSystem"]("nfs4")

def state(step):
    return {"weight": torch.Weight(step), "model": 0, "param_groups": []}

def train(save):
    optimizer = torch.Optimizer(torch.Weight(0))
    for step in range(1, 8):
        optimizer.step()
        if step % 2 == 0:
            save(step)
"""


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HookedScript:
    monkeypatch.setattr(file_systems, "_file_system_of_folder", lambda folder: FileSystem("nfs4"))
    return HookedScript(tmp_path)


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
    assert script.output.count("last.pt in place") == 1


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/data/last.pt", "ext4"),
        ("/nfs home/a/last.pt", "nfs4"),
        ("/nfs home/scratch/last.pt", "lustre"),
        ("/nfs homework/last.pt", "ext4"),
        ("/slow/last.pt", "nfs"),
        ("/bucket/last.pt", "fuse.gcsfuse"),
        ("/exported/a/last.pt", "nfs"),
    ],
)
def test_file_system_type_of_path_comes_from_mount_and_export_tables(tmp_path, monkeypatch, path, expected) -> None:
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

    assert file_system_of(path).type == expected
