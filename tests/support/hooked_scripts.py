"""Run training scripts with the hooks installed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from launcher.common.events import read_events
from launcher.extras.hooks.atomic_write import TEMP_PREFIX
from launcher.extras.hooks.hook_config import HOOKS_VARIABLE
from launcher.extras.hooks.resume_guard import ResumeGuard
from launcher.extras.hooks.saved_files import SaveRecord, file_identity
from launcher.extras.hooks.script_saves import SaveTracker
from launcher.extras.own_command.processes.argv_and_env import HOOKS_SITE_DIR
from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
from launcher.run.directory import RunDir
from tests.support.paths import REPOSITORY

#: The parts of torch that the hooks use. Importing the real torch takes seconds.
FAKE_TORCH = """
import os, pickle, sys, types, zipfile
# The launcher is not installed in a user's environment.
sys.path[:] = [path for path in sys.path if not os.path.isdir(f"{path}/launcher")]

class Weight:
    def __init__(self, value): self.value = value
    def numel(self): return 1000
    def element_size(self): return 4

class Optimizer:
    def __init__(self, weight): self.param_groups, self.state = [{"params": [weight]}], {}
    def step(self): [hook(self) for hook in (*before, *after)]

def save(what, to):
    if isinstance(to, str):
        with open(to, "wb") as file:
            return save(what, file)
    with zipfile.ZipFile(to, "w") as archive:
        names = {name: "a weight" if name == "weight" else part for name, part in what.items()}
        archive.writestr("archive/data.pkl", pickle.dumps(names, 2))
        archive.writestr("archive/data/0", pickle.dumps((what["weight"].value, bytes(4000))))

def load(path):
    with open(path, "rb") as file, zipfile.ZipFile(file) as archive:
        return {"weight": Weight(pickle.loads(archive.read("archive/data/0"))[0])}

before, after = [], []
cuda = types.SimpleNamespace(is_initialized=lambda: False)
optim = types.SimpleNamespace(Optimizer=Optimizer)
autograd = types.SimpleNamespace(backward=lambda *args: None)
serialization = types.SimpleNamespace()
sys.modules["torch.optim"] = types.ModuleType("torch.optim")
sys.modules["torch.optim.optimizer"] = types.SimpleNamespace(
    register_optimizer_step_pre_hook=before.append, register_optimizer_step_post_hook=after.append
)
"""
#: Calls ``save`` at steps 2 and 4. The script can use ``dies`` or ``Half`` to be killed during the second save.
TRAINING_LOOP = """
import io, os, shutil, subprocess, sys, torch
weight = torch.Weight(0)
optimizer = torch.Optimizer(weight)

def dies(step):
    if step == 4:
        os.kill(os.getpid(), 9)

class Half(dict):  # kills the process in the middle of the save at step 4
    def __init__(self, step): super().__init__(weight=torch.Weight(step)); self.step = step
    def __getitem__(self, name): dies(self.step); return super().__getitem__(name)

for step in range(1, 6):
    optimizer.step()
    if step in (2, 4):
        save(step)
"""
FULL_STATE = '{"weight": torch.Weight(step), "model": {}, "optimizer": {"param_groups": []}}'
MODEL = '{"weight": torch.Weight(step)}'
MOMENTS = '{"weight": torch.Weight(step), "param_groups": []}'
#: The variables that the launcher passes to the hooks.
HOOK_VARIABLES = {"TFT_REPLICA": "0", "TFT_ATTEMPT": "1", "TFT_HOST": "vm", "TFT_JOB": "", "TFT_RUN_BEGAN": "1.0"}


def saving(*lines: str) -> str:
    """Return a script that runs ``lines`` after steps 2 and 4. ``dies(step)`` kills it at step 4."""
    return "def save(step):\n" + "".join(f"    {line}\n" for line in lines) + TRAINING_LOOP


class HookedScript:
    """A script in a separate run directory. Each call of `start` is a new attempt."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.run = RunDir(folder / "run" / "tft-1")
        self.attempt = 0
        self.output = ""
        self.hooks = "on"
        (folder / "torch.py").write_text(FAKE_TORCH)

    def start(self, text: str) -> int:
        """Run ``text`` as the next attempt, and return its exit code."""
        self.attempt += 1
        interrupted_save.prepare_attempt(self.run, 0, self.attempt)
        ranks = self.run.rank_log_dir(0, self.attempt)
        ranks.mkdir(parents=True, exist_ok=True)
        hook_variables = {
            "TFT_REPLICA": "0",
            "TFT_ATTEMPT": str(self.attempt),
            "TFT_HOST": "vm",
            "TFT_JOB": "",
            "TFT_USE_HOOKS": self.hooks,
            "TFT_RUN_BEGAN": "1.0",
            "TFT_RANKS": str(ranks),
            "TFT_SOCKETS": str(ranks),
            "TFT_EVENTS": str(self.folder / "events.jsonl"),
            "TFT_LOG": str(ranks / "0.log"),
        }
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(HOOKS_SITE_DIR),
            HOOKS_VARIABLE: json.dumps(hook_variables),
        }
        (self.folder / "train.py").write_text(text)
        result = subprocess.run(
            [sys.executable, "train.py"],
            cwd=self.folder,
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        self.output = result.stdout + result.stderr
        assert "launcher: cannot" not in self.output, self.output
        return result.returncode

    def resolve_open_saves(self) -> None:
        """Do the launcher's work after an attempt, and check that it changes none of the script's files."""
        before = self.user_files()
        interrupted_save.resolve_open_saves(self.run, 0, self.attempt + 1, self.attempt)
        assert self.user_files() == before
        assert not [*self.folder.rglob(f"{TEMP_PREFIX}*")]

    def finalize_saves(self, *, has_finished: bool = False) -> None:
        interrupted_save.finalize_saves(self.run, 0, self.attempt + 1, has_finished=has_finished)

    def latest_save(self) -> SaveRecord:
        return saved_checkpoints.latest_save(self.run, 0, self.attempt + 1)

    def step_of(self, name: str) -> int:
        """Return the step of a checkpoint, loaded as the script would load it."""
        code = f"import torch; print(torch.load({name!r})['weight'].value)"
        result = subprocess.run(
            [sys.executable, "-c", code], cwd=self.folder, capture_output=True, text=True, check=True
        )
        return int(result.stdout)

    def user_files(self) -> dict[str, tuple[str, int]]:
        """Return the identity and link count of the script's files, without the hooks' temporary ones."""
        paths = [
            path for path in self.folder.rglob("*") if not path.is_dir() and not path.is_relative_to(self.run.path)
        ]
        return {
            str(path): (file_identity(str(path)), path.lstat().st_nlink)
            for path in paths
            if TEMP_PREFIX not in str(path)
        }

    def alerted_paths(self) -> list[str]:
        """Return the relative paths in the ``incomplete`` events."""
        events = read_events(self.run.events(0).read_bytes()) if self.run.events(0).exists() else []
        return [os.path.relpath(event.get("what"), self.folder) for event in events if event.kind == "incomplete"]


def save_tracker_after_one_step(folder: Path) -> SaveTracker:
    """Return the save tracker of a process that has completed one step."""
    env = {"TFT_RANKS": f"{folder}/ranks/0.1", "RANK": "0", "TFT_REPLICA": "0", "TFT_ATTEMPT": "1"}
    os.makedirs(env["TFT_RANKS"])
    steps: Any = SimpleNamespace(
        before_report=[], after_step=[], local_step=1, backward_passes=0, global_step=1, weight_bytes=0
    )
    tracker = SaveTracker(lambda *_, **__: None, env, steps, ResumeGuard(lambda _: None, env, steps), lambda: True)
    tracker._on_step()
    return tracker


def run_with_hooks(folder: Path, text: str) -> subprocess.CompletedProcess[str]:
    """Run a script with the hooks and the real torch."""
    (folder / "train.py").write_text(text)
    paths = {
        "TFT_RANKS": folder,
        "TFT_SOCKETS": folder,
        "TFT_EVENTS": folder / "events.jsonl",
        "TFT_LOG": folder / "0.log",
    }
    hook_variables = HOOK_VARIABLES | {name: str(path) for name, path in paths.items()}
    env = {"PYTHONPATH": f"{HOOKS_SITE_DIR}:{REPOSITORY}/tests/trainers", HOOKS_VARIABLE: json.dumps(hook_variables)}
    argv = [sys.executable, "train.py"]
    return subprocess.run(argv, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)
