"""The hooks never leave a script's files worse off than running without them. `no_harm.py` describes the method."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY
from tests.support.privileges import (
    USER_NAMESPACES,
    require,
)

#: Deletes the old checkpoints, saves in some way, and then updates the pointer file `latest`.
DELETES_FIRST = """
import glob, os, shutil, torch
import torch.distributed.checkpoint as dcp
from concurrent.futures import ThreadPoolExecutor

def save(step, state):
    for old in glob.glob("out/step-*"):
        shutil.rmtree(old)
    SAVE
    with open("out/latest", "w") as file:
        file.write(f"step-{step}")
    AFTERWARDS

model = torch.Model()
optimizer = torch.Optimizer(model)
if os.path.exists("out/latest"):
    folder = "out/" + open("out/latest").read()
    model.load_state_dict(torch.load(f"{folder}/__model_0.distcp"))
    optimizer.load_state_dict(torch.load(f"{folder}/__optimizer_0.distcp"))
pool, saving = ThreadPoolExecutor(1), None
for step in range(model.at + 1, 7):
    optimizer.step()
    if step % 2 == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        CALL
if saving:
    saving.result()
"""
RENAMES = 'dcp.save(state, checkpoint_id="out/new"); os.rename("out/new", f"out/step-{step}")'
IN_POOL = "saving and saving.result(); saving = pool.submit(save, step, state)"

#: Renames every second checkpoint to `best.pt`, and exports the weights without another step after the last rename.
PROMOTES_THEN_EXPORTS = """
import os, torch

def save(step):
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")

model = torch.Model()
optimizer = torch.Optimizer(model)
if found := [torch.load(name) for name in ("last.pt", "best.pt") if os.path.exists(name)]:
    saved = max(found, key=lambda saved: saved["step"])
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
for step in range(model.at + 1, STEPS + 1):
    optimizer.step()
    save(step)
    if step % 2 == 0:
        os.replace("last.pt", "best.pt")
torch.save(model.state_dict(), "final.pt")
"""

#: Gives each of NAMES to the next older checkpoint before it saves, and resumes from the newest one that loads.
ROTATES = """
import contextlib, os, torch

def save(step):
    for new, old in reversed([*zip(NAMES, NAMES[1:])]):
        if os.path.exists(new):
            os.replace(new, old)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "last.pt")

model = torch.Model()
optimizer = torch.Optimizer(model)
for name in reversed(NAMES):
    with contextlib.suppress(Exception):
        saved = torch.load(name)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
for step in range(model.at + 1, 6):
    optimizer.step()
    save(step)
"""


def try_scripts(first: int, count: int, *flags: str) -> None:
    run_no_harm("--seed", str(first), "--scripts", str(count), *flags)


def run_no_harm(*flags: str) -> None:
    argv = [sys.executable, "tests/integration/extras/hooks/no_harm.py", *flags]
    if "--site" in flags:  # The script mounts small file systems, which no other process should see.
        require(USER_NAMESPACES)
        argv = ["unshare", "--map-root-user", "--mount", *argv]
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("first", "count"), [(1, 15), pytest.param(16, 135, marks=pytest.mark.release)])
def test_hooks_lose_no_files_in_random_scripts(first: int, count: int) -> None:
    try_scripts(first, count)


def test_launcher_that_is_killed_while_it_resolves_a_save_of_two_ranks_causes_no_stop() -> None:
    try_scripts(1989, 1, "--ranks", "2")


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("first", "count"), [(151, 5), pytest.param(156, 45, marks=pytest.mark.release)])
def test_hooks_lose_no_files_on_nfs(first: int, count: int) -> None:
    try_scripts(first, count, "--nfs")


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("site", ["scratch", "full-disk", "stop-signal"])
def test_hooks_do_no_harm_on_second_file_system_on_full_disk_and_after_stop_signal(site: str) -> None:
    try_scripts(8, 10, "--site", site)


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("flags", ["--ranks=1", "--ranks=2", "--nfs"])
@pytest.mark.parametrize("site", ["scratch", "full-disk", "stop-signal"])
def test_hooks_do_no_harm_in_hundreds_of_scripts_at_each_kind_of_site(site: str, flags: str) -> None:
    try_scripts(1000, 100, "--site", site, flags)


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("thread", ["thread", "pool", "queue"])
def test_hooks_lose_no_files_of_background_saves(thread: str) -> None:
    try_scripts(1, 20, "--fix", f'{{"thread": "{thread}", "forks": false}}')


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("save", "afterwards", "call"),
    [
        (RENAMES, "", IN_POOL),
        ('dcp.save(state, checkpoint_id=f"out/step-{step}"); os.mkdir(f"out/samples-{step}")', "", IN_POOL),
        (RENAMES, 'os.mkdir("out/new")', "save(step, state)"),
    ],
    ids=["a task renames", "a task creates a second directory", "the trainer renames an existing directory"],
)
def test_hooks_lose_no_checkpoint_if_killed_before_pointer_file_is_written(
    tmp_path: Path, save: str, afterwards: str, call: str
) -> None:
    script = tmp_path / "train.py"
    script.write_text(DELETES_FIRST.replace("SAVE", save).replace("AFTERWARDS", afterwards).replace("CALL", call))
    run_no_harm("--script", str(script))


@pytest.mark.parametrize(
    "steps", [2, pytest.param(4, marks=pytest.mark.release)], ids=["the first best model", "a later best model"]
)
def test_killed_export_does_not_undo_rename_to_best_model(tmp_path: Path, steps: int) -> None:
    script = tmp_path / "train.py"
    script.write_text(PROMOTES_THEN_EXPORTS.replace("STEPS", str(steps)))
    run_no_harm("--script", str(script))


@pytest.mark.parametrize(
    "older",
    [["last.pt.previous"], pytest.param(["last.1.pt", "last.2.pt"], marks=pytest.mark.release)],
    ids=["two files", "three files"],
)
def test_script_that_rotates_its_checkpoints_resumes_after_a_kill(tmp_path: Path, older: list[str]) -> None:
    script = tmp_path / "train.py"
    script.write_text(ROTATES.replace("NAMES", str(["last.pt", *older])))
    run_no_harm("--script", str(script))


@pytest.mark.parametrize(
    ("seed", "flag"),
    [(98, "--ranks=1"), (1033, "--ranks=2"), (1087, "--nfs"), (1891, "--ranks=1"), (2015, "--ranks=1")],
    ids=[
        "a resume from a copy",
        "a complete file whose write had not returned",
        "the same with safetensors",
        "an index that is written later",
        "the same in the first save",
    ],
)
def test_hooks_stop_only_the_restarts_that_mix_two_steps(seed: int, flag: str) -> None:
    try_scripts(seed, 1, flag)


@pytest.mark.timeout(1200)
def test_hooks_in_observe_mode_do_not_change_files_of_random_scripts() -> None:
    try_scripts(1, 8, "--hooks", "observe")


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_hooks_in_observe_mode_do_not_change_files_of_hundreds_of_random_scripts(ranks: str) -> None:
    try_scripts(1000, 250, "--hooks", "observe", "--ranks", ranks)


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("first", range(1000, 6000, 500))
def test_hooks_lose_no_files_in_thousands_of_random_scripts(first: int) -> None:
    try_scripts(first, 500)


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_hooks_lose_no_files_in_hundreds_of_scripts_on_nfs(ranks: str) -> None:
    try_scripts(1000, 500, "--nfs", "--ranks", ranks)


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("first", range(1000, 2000, 500))
def test_hooks_lose_no_files_in_random_scripts_with_two_ranks(first: int) -> None:
    try_scripts(first, 500, "--ranks", "2")
