"""Check that the hooks do no harm, by killing random training scripts at random file operations.

    .env/bin/python tests/integration/extras/hooks/no_harm.py --scripts 500 --seed 1       exits with 0 if all rules hold

Each script saves in a common way, and is killed and restarted until it finishes. Each attempt runs twice from the same
files: bare, and with the kit (the hooks, plus the launcher's work between attempts). Both runs are killed after the
same number of the script's file operations. The rules are:

(a) NO HARM    The kit's run has the same files as the bare run, with the same bytes. Only a file that the bare run left
               half-written may instead have its previous version, or be absent if it had none.
(b) ONE STEP   No attempt trains on a model and an optimizer state of different steps, and no attempt is stopped
               that loaded both from the same step. The hooks cannot ensure that after another program, such as `cp`,
               has changed the files.

Two options add a rule:

(c) READERS    With `--second-node`, a reader on another node sees, at every step, the current file or what it sees in the
               bare run. Set TMPDIR to a shared directory, and start `tests/nfs/read_files.py` on that node.
(d) ROOM       With `--site full-disk`, nothing is killed, and the disk has little more room than the bare run needs. The
               script finishes with the kit, and leaves the same files.

With `--site scratch`, the script's directory is on another file system than the run's. With `--site stop-signal`, the
first kill stops the launcher too, as `scancel` does. A new run then continues without the old one's records, so it
must keep rule (b) only where the bare script would.

With `--hooks observe`, no difference at all is allowed: not in partial files, and not in the number of hard links.

torch, safetensors and torch.distributed.checkpoint are small fakes that write real files in the same formats. Each
process is a fork, so 1,000 attempts take a minute.
"""

from __future__ import annotations

import argparse
import bisect
import contextlib
import copy
import ctypes
import gc
import hashlib
import importlib
import io
import json
import mmap
import os
import pickle
import queue
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
import traceback
import zipfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain
from pathlib import Path
from types import ModuleType
from typing import Any

HERE = os.getcwd()
sys.path.insert(0, HERE)
KIT = f"{HERE}/launcher/"

# -- Fake libraries ----------------------------------------------------------------------------------

TORCH = '''
import contextlib, io, os, pickle, sys, types, zipfile, stage

class Model:
    """Its only weight is the number of steps that it was trained."""
    at = 0
    def numel(self): return 1900  # Nearly two disk blocks: the hooks ignore that files are rounded up to blocks.
    def element_size(self): return 4
    def state_dict(self): return {"weight": self.at, "bytes": bytes(7600)}
    def load_state_dict(self, state): self.at = state["weight"]

class Optimizer:
    def __init__(self, model, counts=True):
        self.model, self.counts, self.loaded = model, counts, None
        self.param_groups, self.state = [{"params": [model]}], {}
    def step(self):
        began = self.model.at, self.loaded
        stage.on_step()
        [hook(self, (), {}) for hook in before]
        self.model.at += 1
        if self.counts: self.state = {0: {"step": self.model.at}}
        [hook(self, (), {}) for hook in after]
        stage.after_step(began)
    def state_dict(self): return {"state": {0: {"step": self.model.at}}, "param_groups": [{"at": self.model.at}]}
    def load_state_dict(self, state):
        self.loaded = state["param_groups"][0]["at"]
        if self.counts: self.state = dict(state["state"])

def packed(what):
    memory = io.BytesIO()
    with zipfile.ZipFile(memory, "w") as archive:
        archive.writestr(zipfile.ZipInfo("archive/data.pkl"), pickle.dumps(what, 2))
    return memory.getvalue()

def save(what, f):
    if isinstance(f, (str, os.PathLike)):  # C++ writes it, and Python reports no event
        with stage.quiet(os.fspath(f)) as file:
            file.write(packed(what))
    else:
        f.write(packed(what))

def load(f):
    with (open(f, "rb") if isinstance(f, (str, os.PathLike)) else contextlib.nullcontext(f)) as file:
        with zipfile.ZipFile(file) as archive:
            return pickle.loads(archive.read("archive/data.pkl"))

before, after = [], []
cuda = types.SimpleNamespace(is_initialized=lambda: False, is_available=lambda: False)
optim = types.SimpleNamespace(Optimizer=Optimizer)
autograd = types.SimpleNamespace(backward=lambda *args: None)
serialization = types.SimpleNamespace(save=save)
'''

LIBRARIES = {
    "torch/__init__.py": TORCH,
    "torch/optim/__init__.py": "from torch import Optimizer",
    "torch/optim/optimizer.py": """
import torch
register_optimizer_step_pre_hook, register_optimizer_step_post_hook = torch.before.append, torch.after.append
""",
    "torch/distributed/__init__.py": "def is_available(): return False\ndef is_initialized(): return False\n",
    "torch/distributed/checkpoint/__init__.py": "from torch.distributed.checkpoint.state_dict_saver import finish, save",
    "torch/distributed/checkpoint/state_dict_saver.py": """
import os, stage, torch
def save(state_dict, *, checkpoint_id):
    stage.os.makedirs(checkpoint_id, exist_ok=True)
    for name, part in state_dict.items():
        with stage.open(f"{checkpoint_id}/__{name}_0.distcp", "wb") as file:
            torch.save(part, file)
    write_list(checkpoint_id)
def write_list(folder):
    with stage.open(f"{folder}/.metadata.tmp", "wb") as file:
        file.write(b"param_groups")
    stage.os.rename(f"{folder}/.metadata.tmp", f"{folder}/.metadata")
def finish(folder):
    write_list(folder)
    stage.has_fork = False
""",
    "safetensors/__init__.py": "",
    "safetensors/torch.py": """
import json, os, stage
def save_file(tensors, filename):
    head = json.dumps({"weight": {"data_offsets": [0, 7600], "at": tensors["weight"]}}).encode()
    with stage.quiet(os.fspath(filename)) as file:
        file.write(len(head).to_bytes(8, "little") + head + bytes(7600))
def load_file(filename):
    with open(filename, "rb") as file:
        data = file.read()
    length = int.from_bytes(data[:8], "little")
    if len(data) < length + 7608: raise ValueError("incomplete")
    return {"weight": json.loads(data[8 : 8 + length])["weight"]["at"]}
""",
}

# -- The scripts -------------------------------------------------------------------------------------

#: Ways to write STATE to the file NAME.
WAYS = {
    "path": "torch.save(STATE, NAME)",
    "pathlib": "torch.save(STATE, pathlib.Path(NAME))",
    "open": "with open(NAME, 'wb') as file:\n    torch.save(STATE, file)",
    "memory": """
        memory = io.BytesIO()
        torch.save(STATE, memory)
        with open(NAME, "wb") as file:
            file.write(memory.getvalue())""",
    "replace": 'torch.save(STATE, NAME + ".tmp")\nos.replace(NAME + ".tmp", NAME)',
    "move": 'torch.save(STATE, "new.pt")\nshutil.move("new.pt", NAME)',
    "packed": """
        memory = io.BytesIO()  # as Lightning's AsyncCheckpointIO
        torch.save(STATE, memory)
        with open("packed", "wb") as file:
            file.write(memory.getvalue())
        shutil.move("packed", NAME)""",
    "delete": "if os.path.exists(NAME):\n    os.remove(NAME)\ntorch.save(STATE, NAME)",
    "copy": 'torch.save(STATE, "fast.pt")\nshutil.copy("fast.pt", NAME)',
    "cp": 'torch.save(STATE, "fast.pt")\nsubprocess.run(["cp", "fast.pt", NAME])',
    "rm": 'subprocess.run(["rm", "-f", NAME])\ntorch.save(STATE, NAME)',
    "rotate": 'if os.path.exists(NAME):\n    os.replace(NAME, NAME + ".previous")\ntorch.save(STATE, NAME)',
    "safetensors": "save_file(STATE, NAME)",
}
FINISH = """
def finish(step):
    dcp.finish(f"out/step-{step}")
    with open("out/latest", "w") as file:
        file.write(f"step-{step}")
"""
ALL = '{"model": weights, "optimizer": moments, "step": step}'
#: The ways in which scripts differ. The first choice is the simplest.
CHOICES: dict[str, list[Any]] = {
    "layout": ["file", "parts", "numbers", "pairs", "folders", "dcp"],
    "way": [*WAYS],
    "second_way": [*WAYS],
    "keep": [0, 1, 2],  # How many checkpoints the script keeps, or 0 for all.
    "deletes": ["after", "before", "rm"],
    "latest": ["", "text", "link"],
    "stages": [False, True],  # Writes a directory under a temporary name, and renames it.
    "each": [1, 2],  # Saves the optimizer with every checkpoint, or every second one.
    "best": ["", "rename", "copy", "cp", "weights", "all"],
    "thread": ["", "thread", "pool"],
    "forks": [False, True],  # Child processes write the checkpoint while training continues.
    "evaluates": [False, True],
    "logs": ["", "append", "metrics", "history", "losses"],
    "exports": [False, True],
    "flag": [False, True],  # Resumes only from the `{checkpoint}` flag.
    "counts": [True, False],  # Whether the optimizer counts its steps.
    "every": [2, 1, 3],
}


def random_plan(rng: random.Random) -> dict[str, Any]:
    plan = {name: rng.choice(values) for name, values in CHOICES.items()}
    # Otherwise, most scripts would use all.
    for name in ("stages", "thread", "forks", "flag", "logs", "exports", "latest"):
        if rng.random() < 0.5:
            plan[name] = CHOICES[name][0]
    return normalize_plan(plan)


def normalize_plan(plan: dict[str, Any]) -> dict[str, Any]:
    """Reset the choices that no real script would combine."""
    plan = dict(plan)
    layout = plan["layout"]
    simplest = {name: values[0] for name, values in CHOICES.items()}

    def drop(*names: str) -> None:
        plan.update({name: simplest[name] for name in names})

    if layout not in ("folders", "dcp"):
        drop("latest", "stages")
    if layout in ("file", "parts"):
        drop("keep", "each")
    if layout not in ("parts", "pairs", "folders"):
        drop("second_way", "each")
        if plan["way"] == "safetensors":
            drop("way")
    if layout != "file":
        if plan["best"] in ("rename", "copy", "cp"):
            drop("best")
        if plan["way"] == "rotate":
            drop("way")
    if plan["second_way"] in ("safetensors", "rotate"):
        drop("second_way")
    if layout in ("parts", "pairs"):
        drop("flag")
    if plan["flag"]:
        drop("each")
    if plan["flag"] and plan["best"] != "weights":  # Otherwise, two checkpoints have the same step.
        drop("best")
    if plan["way"] == "rotate" and plan["best"] == "rename":
        drop("best")
    if layout == "dcp":
        drop("way", "each")
    if layout != "dcp":
        drop("forks")
    if plan["forks"]:
        drop("stages", "thread", "keep")
        plan["latest"] = "text"
    if not plan["keep"]:
        drop("deletes")
    return plan


def write_code(way: str, state: str, name: str) -> str:
    code = textwrap.dedent(WAYS[way].strip("\n"))
    if name.startswith('f"'):  # Merge "ck-{step}.pt" + ".tmp" into one literal.
        code = re.sub(r'NAME \+ "([^"]*)"', lambda match: name[:-1] + match[1] + '"', code)
    else:
        code = re.sub(r'NAME \+ "([^"]*)"', lambda match: name[:-1] + match[1] + name[-1], code)
    return code.replace("STATE", state).replace("NAME", name)


def render_script(plan: dict[str, Any], steps: int) -> str:
    """Return the source code of a script that follows ``plan``."""
    layout, way = plan["layout"], plan["way"]
    save, load = list[str](), ""
    tail = ".safetensors" if way == "safetensors" else ".pt"
    read = "load_file" if way == "safetensors" else "torch.load"
    names = "out/step-*" if layout in ("folders", "dcp") else "ck-*.pt" if layout == "numbers" else f"model-*{tail}"
    has_number = layout not in ("file", "parts")
    if layout == "file":
        name = '"last.pt"'
        save.append(write_code(way, ALL, name))
        others = {"rename": ["best.pt"]}.get(plan["best"], [])
        load = f"""
            names = [name for name in {("last.pt", *others)!r} if os.path.exists(name)]
            if names:
                saved = max(map(torch.load, names), key=lambda saved: saved["step"])"""
        if way == "rotate":
            load = """
            saved = None
            for name in ("last.pt", "last.pt.previous"):
                try:
                    saved = saved or torch.load(name)
                except Exception as error:
                    print(name, error)
            if saved:
                pass"""
        load += """
                model.load_state_dict(saved["model"])
                optimizer.load_state_dict(saved["optimizer"])"""
    elif layout == "numbers":
        save.append(write_code(way, ALL, 'f"ck-{step}.pt"'))
        load = """
            if found:
                saved = torch.load(found[-1])
                model.load_state_dict(saved["model"])
                optimizer.load_state_dict(saved["optimizer"])"""
    else:
        prefix = {"parts": "", "pairs": "", "folders": "{folder}/", "dcp": "{folder}/"}[layout]
        number = "-{step}" if layout == "pairs" else ""
        f = "f" if prefix or number else ""
        optimizer = write_code(plan["second_way"], "moments", f'{f}"{prefix}optimizer{number}.pt"')
        if plan["each"] == 2:
            optimizer = f"if step % {2 * plan['every']} == 0:\n" + textwrap.indent(optimizer, "    ")
        if layout in ("folders", "dcp"):
            final = 'f"out/step-{step}"'
            save.append(f"folder = {final}")
            if plan["stages"]:
                save[-1:] = ['folder = "out/new"', "shutil.rmtree(folder, ignore_errors=True)"]
            if layout == "dcp":
                save.append('dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=folder)')
            else:
                save.append("os.makedirs(folder, exist_ok=True)")
                save += [write_code(way, "weights", f'f"{{folder}}/model{tail}"'), optimizer]
                save.append('with open(f"{folder}/state.json", "w") as file:\n    json.dump({"step": step}, file)')
            if plan["stages"]:
                save.append(f"os.rename(folder, {final})")
            if plan["forks"]:
                save[1:] = ["os.makedirs(folder, exist_ok=True)"]
                save.append('write_in_fork(folder, {"model": weights, "optimizer": moments})\nreturn step')
            elif plan["latest"] == "text":
                save.append('with open("out/latest", "w") as file:\n    file.write(f"step-{step}")')
            if plan["latest"] == "link":
                save.append('if os.path.islink("out/link"):\n    os.remove("out/link")')
                save.append('os.symlink(f"step-{step}", "out/link")\nos.replace("out/link", "out/latest")')
            folder_code = "found[-1]"
            if plan["latest"]:
                folder_code = "'out/latest'" if plan["latest"] == "link" else "'out/' + open('out/latest').read()"
            parts = (
                (f"model{tail}", "optimizer.pt")
                if layout == "folders"
                else ("__model_0.distcp", "__optimizer_0.distcp")
            )
            load = f"""
            if {"os.path.exists('out/latest')" if plan["latest"] else "found"}:
                folder = {folder_code}
                model.load_state_dict({read}(f"{{folder}}/{parts[0]}"))
                {"if os.path.exists(f'{folder}/optimizer.pt'): " if plan["each"] == 2 else ""}optimizer.load_state_dict(torch.load(f"{{folder}}/{parts[1]}"))"""
        elif layout == "parts":
            save += [write_code(way, "weights", f'"model{tail}"'), optimizer]
            load = f"""
            if os.path.exists("model{tail}"):
                model.load_state_dict({read}("model{tail}"))
                optimizer.load_state_dict(torch.load("optimizer.pt"))"""
        else:
            save += [write_code(way, "weights", f'f"model-{{step}}{tail}"'), optimizer]
            load = f"""
            if found:
                model.load_state_dict({read}(found[-1]))
                second = found[-1].replace("model-", "optimizer-").replace("{tail}", ".pt")
                {"if os.path.exists(second): " if plan["each"] == 2 else ""}optimizer.load_state_dict(torch.load(second))"""
    if has_number and not plan["latest"]:
        load = f'\n            found = sorted(glob.glob("{names}"), key=number_in)' + load
    if plan["flag"]:
        load_code = {
            "file": 'saved = torch.load(sys.argv[2])\n    model.load_state_dict(saved["model"])\n    optimizer.load_state_dict(saved["optimizer"])',
            "folders": f'model.load_state_dict({read}(sys.argv[2] + "/model{tail}"))\n    if os.path.exists(sys.argv[2] + "/optimizer.pt"):\n        optimizer.load_state_dict(torch.load(sys.argv[2] + "/optimizer.pt"))',
            "dcp": 'model.load_state_dict(torch.load(sys.argv[2] + "/__model_0.distcp"))\n    optimizer.load_state_dict(torch.load(sys.argv[2] + "/__optimizer_0.distcp"))',
        }
        load = f'\nif "--resume" in sys.argv:\n    {load_code.get(layout, load_code["file"])}'
    if plan["keep"]:
        delete = "shutil.rmtree(old)" if layout in ("folders", "dcp") else "os.remove(old)"
        if plan["deletes"] == "rm":
            delete = 'subprocess.run(["rm", "-r", old])'
        count = plan["keep"] - (plan["deletes"] == "before")
        kept_slice = f"[:-{count}]" if count else ""
        text = f'for old in sorted(glob.glob("{names}"), key=number_in){kept_slice}:\n    {delete}'
        if layout == "pairs":
            text += f'\n    if os.path.exists(old.replace("model-", "optimizer-").replace("{tail}", ".pt")):\n        '
            text += delete.replace("old", f'old.replace("model-", "optimizer-").replace("{tail}", ".pt")')
        save.insert(0 if plan["deletes"] == "before" else len(save), text)

    call = "save(step, model.state_dict(), optimizer.state_dict())"
    wait = {"": "finish(saving)", "thread": "saving.join()"}.get(plan["thread"], "saving.result()")
    if plan["thread"] == "thread":
        call = "saving = threading.Thread(target=save, args=(step, model.state_dict(), optimizer.state_dict()))\nsaving.start()"
    if plan["thread"] in ("pool", "queue"):
        call = "saving = pool.submit(save, step, model.state_dict(), optimizer.state_dict())"
    if plan["thread"]:
        call = f"if saving:\n    {wait}\n{call}"
    loop = ["optimizer.step()"]
    if plan["forks"]:
        call = f"if saving:\n    {wait}\nsaving = {call}"
    log = {
        "append": 'with open("log.txt", "a") as file:\n    file.write(f"{step}\\n")',
        "metrics": 'with open("metrics.json", "w") as file:\n    json.dump({"step": step}, file)',
        "history": 'with open("history.pkl", "wb") as file:\n    pickle.dump([step], file)',
        "losses": 'torch.save({"losses": [step]}, "losses.pt")',
    }
    loop += [log[plan["logs"]]] if plan["logs"] else []
    loop.append(f"if step % {plan['every']} == 0:\n" + textwrap.indent(call, "    "))
    if plan["evaluates"]:
        loop.append("evaluate()")
    if best := plan["best"]:
        best_code = {
            "rename": 'os.replace("last.pt", "best.pt")',
            "copy": 'shutil.copy("last.pt", "best.pt")',
            "cp": 'subprocess.run(["cp", "last.pt", "best.pt"])',
            "weights": 'torch.save(model.state_dict(), "best.pt")',
            "all": 'torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "best.pt")',
        }[best]
        at = {"rename": 4, "copy": 4, "cp": 4, "weights": 3, "all": 2}[best]
        exists = ' and os.path.exists("last.pt")' if best in ("rename", "copy", "cp") else ""
        if plan["thread"] and exists:
            loop.append(f"if step % {at} == 0 and saving:\n    {wait}")
        loop.append(f"if step % {at} == 0{exists}:\n" + textwrap.indent(best_code, "    "))

    text = "\n".join(save)
    body = "\n".join(loop)
    lines = [
        "def save(step, weights, moments):",
        textwrap.indent(text, "    "),
        "",
        *([FINISH] if plan["forks"] else []),
        f"model = torch.Model()\noptimizer = torch.Optimizer(model{'' if plan['counts'] else ', counts=False'})",
        textwrap.dedent(load).strip("\n"),
        *(["saving = None"] if plan["thread"] or plan["forks"] else []),
        *(["pool = ThreadPoolExecutor(1)"] if plan["thread"] == "pool" else []),
        *(["pool = QueueWorker()"] if plan["thread"] == "queue" else []),
        f"for step in range(model.at + 1, {steps + 1}):",
        textwrap.indent(body, "    "),
        *([f"if saving:\n    {wait}"] if plan["thread"] or plan["forks"] else []),
        *(['torch.save(model.state_dict(), "final.pt")'] if plan["exports"] else []),
    ]
    source = "\n".join(lines)
    helpers = []
    modules = ["glob", "io", "json", "os", "pathlib", "pickle", "re", "shutil", "subprocess", "sys", "threading"]
    if "number_in" in source:
        helpers.append('def number_in(path):\n    return int(re.findall(r"\\d+", path)[-1])\n')
    used = [name for name in modules if re.search(rf"\b{name}\.", "\n".join([*helpers, source]))]
    imports = [f"import {', '.join([*used, 'torch'])}"]
    imports += ["import torch.distributed.checkpoint as dcp"] if "dcp." in source else []
    imports += ["from concurrent.futures import ThreadPoolExecutor"] if plan["thread"] == "pool" else []
    imports += ["from safetensors.torch import load_file, save_file"] if "_file(" in source else []
    return "\n".join([*imports, "", *helpers, source]) + "\n"


# -- One attempt -------------------------------------------------------------------------------------


#: Starts the error of an attempt that the hooks stopped.
STOPPED = "stopped: "
libc = ctypes.CDLL(None, use_errno=True)
#: The directory of the fake libraries and the scripts.
LIBRARY = tempfile.mkdtemp(prefix="no-harm-")


class ChunkedFile(io.BufferedWriter):
    """A file whose writes are split into parts, so that a kill can occur between them."""

    def __init__(self, stage: Stage, file: io.FileIO, path: str, parts: int = 2) -> None:
        super().__init__(file)
        self._stage, self._path, self._parts = stage, path, parts
        stage.partial_files.add(path)
        stage.point("open", path)

    def write(self, data: Any) -> int:
        data = bytes(data)
        middle = len(data) // self._parts if self._parts > 1 else len(data)
        for part in filter(None, (data[:middle], data[middle:])):
            super().write(part)
            super().flush()
            self._stage.point("write", self._path)
        return len(data)

    def close(self) -> None:
        super().close()
        self._stage.partial_files.discard(self._path)
        self._stage.note_complete_files()


class QueueWorker:
    """A long-lived thread that takes its tasks from a `queue.Queue`, as in hand-written asynchronous savers."""

    def __init__(self) -> None:
        self._tasks = queue.Queue[Any]()
        threading.Thread(target=self._work, name="ThreadPool-queue", daemon=True).start()

    def submit(self, function: Any, *args: Any) -> Future[None]:
        self._tasks.put((future := Future[None](), partial(function, *args)))
        return future

    def _work(self) -> None:
        while True:
            future, task = self._tasks.get()
            try:
                future.set_result(task())
            except Exception as error:
                future.set_exception(error)


class Turns:
    """Makes two ranks alternate, one file operation at a time."""

    def __init__(self, ranks: int) -> None:
        self.ranks = ranks
        self.rank = 0
        self._pipes = [os.pipe() for _ in range(ranks)]
        self._shared = memoryview(mmap.mmap(-1, 4096)).cast("I")
        """Items 0 and 1 count each rank's barriers, 2 and 3 mark its exit, 4 marks that a rank was killed, and 5 counts
        the operations."""

    def count(self) -> int:
        self._shared[5] += 1
        return self._shared[5]

    @property
    def operations(self) -> int:
        return self._shared[5]

    def yield_turn(self) -> bool:
        """Let the other rank run. Return whether it was killed."""
        if self.ranks == 2 and not self._shared[3 - self.rank]:
            os.write(self._pipes[1 - self.rank][1], b".")
            os.read(self._pipes[self.rank][0], 1)
        return bool(self._shared[4])

    def barrier(self) -> bool:
        """Wait until the other rank reaches the same barrier. Return whether it was killed."""
        self._shared[self.rank] += 1
        is_killed = False
        while self.ranks == 2 and not is_killed and self._shared[1 - self.rank] < self._shared[self.rank]:
            if self._shared[3 - self.rank]:
                break
            is_killed = self.yield_turn()
        return is_killed

    def end(self, *, is_killed: bool) -> None:
        self._shared[2 + self.rank] = 1
        self._shared[4] |= is_killed
        if self.ranks == 2:
            os.write(self._pipes[1 - self.rank][1], b".")

    def close(self) -> None:
        for end in chain(*self._pipes):
            os.close(end)

    def begin(self, rank: int) -> None:
        self.rank = rank
        if rank:
            os.read(self._pipes[rank][0], 1)


class SecondNode:
    """A reader without hooks on another node, which opens files by name and therefore depends on that node's caches."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._address = host, int(port)
        self._names = set[str]()

    def _request(self, **request: Any) -> Any:
        with socket.create_connection(self._address, 300) as connection, connection.makefile("rw") as stream:
            print(json.dumps(request), file=stream, flush=True)
            return json.loads(stream.readline())

    def expire_caches(self) -> None:
        """Bring the node's caches up to date, as waiting for a minute would."""
        self._request(refresh=LIBRARY)

    def read(self) -> dict[str, tuple[str | None, str | None]]:
        """Map each file that the working directory has ever had to its digest here and on the second node."""
        time.sleep(0.3)  # Even without the kit, the server keeps a deleted file readable for a moment.
        current = {path: data for path, data in snapshot().items() if isinstance(data, bytes)}
        self._names |= current.keys()
        digests = {path: hashlib.sha256(data).hexdigest()[:12] for path, data in current.items()}
        seen = self._request(read=sorted(self._names), folder=os.getcwd())
        return {path: (digests.get(path), seen[path]) for path in self._names}


SECOND_NODE: SecondNode | None = None


def stale_reads(bare: list[dict[str, Any]], with_kit: list[dict[str, Any]]) -> Iterator[str]:
    """Check rule (c). Each argument has one result of `SecondNode.read` for each step."""
    was_missing = set[str]()  # A node may cache that a file is missing, with or without the kit.
    for step, (bare_reads, reads) in enumerate(zip(bare, with_kit, strict=False)):
        for path, (current, seen) in sorted(reads.items()):
            if seen is None and (current is None or path in was_missing):
                was_missing.add(path)
            elif seen != current and (path not in bare_reads or seen != bare_reads[path][1]):
                yield f"before step {step + 1}, the second node reads {path} as {seen}, not as {current}"


class Stage:
    """Runs with a script, counts its file operations, and kills it after a given number.

    The embedded libraries import this object as the module ``stage``. For a bare script, it takes a snapshot of the
    directory at the kill point.
    """

    pickle = pickle

    def __init__(self, send: Any, turns: Turns, *, dies_at: int, in_kit: int, is_bare: bool) -> None:
        self.turns = turns
        self.send, self.dies_at, self.in_kit, self.is_bare = send, dies_at, in_kit, is_bare
        self.count = self.kit_count = 0
        self.trace = list[str]()
        self.reads = list[dict[str, Any]]()
        self.tree: str | None = ""
        self.partial_files = set[str]()
        self.complete = snapshot() if is_bare else {}
        """The current files, except that each half-written one has its previous version or is absent."""
        self.first_step: tuple[Any, Any] | None = None
        self.result: dict[str, Any] = {}
        self.has_fork = False
        self.threads, self.started = list[threading.Thread](), list[threading.Thread]()
        self.join = threading.Thread.join
        self.turn = threading.Condition()
        self.futures = list[Future[Any]]()
        self.running: Any = None
        """The thread whose turn it is: None for the training thread, or this object for a starting thread."""
        self.os = os
        self._patch()

    # Functions that the script calls.

    def open(self, path: Any, mode: str = "r", **kwargs: Any) -> Any:
        if "w" not in mode and "a" not in mode:
            return open(path, mode, **kwargs)
        file = io.FileIO(path, mode.replace("b", ""))
        if "b" in mode:
            return ChunkedFile(self, file, os.fspath(path))
        return io.TextIOWrapper(ChunkedFile(self, file, os.fspath(path), 1), "utf-8")

    def quiet(self, path: str) -> ChunkedFile:
        """Open a file without an audit event, as C++ code does."""
        number = libc.open(os.fsencode(path), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644)
        if number < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
        return ChunkedFile(self, io.FileIO(number, "w"), path)

    def write_in_fork(self, folder: str, state: dict[str, Any]) -> None:
        """Have another process write a checkpoint, as Megatron does: each tensor by a call of `torch.save`."""
        self.has_fork = True
        if not (pid := os.fork()):
            self.point = lambda what, *paths: None  # type: ignore[method-assign]
            for name, part in state.items():
                with self.open(f"{folder}/__{name}_0.distcp", "wb") as file:
                    sys.modules["torch"].save(part, file)
            os._exit(0)
        os.waitpid(pid, 0)
        self.point("fork", folder)

    def evaluate(self) -> None:
        """Simulate a period without writes."""
        self.point("evaluate")
        self._barrier()

    def on_step(self) -> None:
        """Record that the script is about to take a step."""
        self._let_threads_run(once=True)
        if SECOND_NODE and not self.alive:
            self.reads.append(SECOND_NODE.read())
        self.point("step")  # A kill at this point precedes the step.
        self._barrier()

    def after_step(self, began: tuple[int, Any]) -> None:
        """Record a step that the hooks did not stop. ``began`` has the steps of its model and its loaded optimizer."""
        self.first_step = self.first_step or began
        self._barrier()

    def _barrier(self) -> None:
        if self.turns.barrier():
            self.die()

    # counting

    def _patch(self) -> None:
        for name in ("replace", "rename", "remove", "unlink", "mkdir", "rmdir", "symlink"):
            setattr(os, name, self._counted(getattr(os, name), name))
        subprocess.run = self._counted(subprocess.run, "run")  # type: ignore[assignment]
        original_rmtree, original_copy = shutil.rmtree, shutil._fastcopy_sendfile  # type: ignore[attr-defined]

        def rmtree(path: Any, *args: Any, **kwargs: Any) -> None:
            if not self._is_script() or not os.path.exists(path):
                original_rmtree(path, *args, **kwargs)
                return
            self.tree = os.path.normpath(path)  # Counts as two operations, regardless of the contents.
            original_rmtree(path, *args, **kwargs)
            self.tree = ""
            self.point("rmtree", os.path.normpath(path))

        def copy(source: Any, target: Any) -> None:
            if not self._is_script():
                original_copy(source, target)
                return
            data, path = source.read(), target.name
            self.partial_files.add(path)
            self.point("open", path)
            for part in (data[: len(data) // 2], data[len(data) // 2 :]):
                target.write(part)
                target.flush()
                self.point("write", path)
            self.partial_files.discard(path)

        shutil.rmtree, shutil._fastcopy_sendfile = rmtree, copy  # type: ignore[attr-defined, assignment]
        original_scandir = os.scandir

        def scandir(folder: Any = ".") -> Any:
            """Make `rmtree` delete in the same order in both runs. On tmpfs, the order depends on the history."""
            if not isinstance(folder, int):
                return original_scandir(folder)
            return contextlib.nullcontext(sorted(original_scandir(folder), key=lambda entry: entry.name))

        os.scandir = scandir
        original_start = threading.Thread.start

        def start(thread: threading.Thread) -> None:
            if self._is_script() and not thread.name.startswith("ThreadPool"):
                thread.run = follow(thread.run)  # type: ignore[method-assign]
                self.started.append(thread)
                begin(partial(original_start, thread))
            else:
                original_start(thread)

        def submit(pool: Any, function: Any, *args: Any) -> Any:
            begin(lambda: self.futures.append(original_submit[type(pool)](pool, follow(function), *args)))
            return self.futures[-1]

        def follow(run: Any) -> Any:
            def followed(*args: Any) -> None:
                self.threads.append(thread := threading.current_thread())
                try:
                    run(*args)
                finally:
                    with self.turn:
                        self.threads.remove(thread)
                        self.running = None
                        self.turn.notify_all()

            return followed

        def begin(launch: Any) -> None:
            self.running = self
            launch()
            self._wait_for(self)

        def waits(original: Any) -> Any:
            def wait(thread: Any, timeout: Any = None) -> Any:
                if self._is_script():
                    self._let_threads_run(once=False)
                return original(thread, timeout)

            return wait

        original_submit: dict[type, Any] = {
            ThreadPoolExecutor: ThreadPoolExecutor.submit,
            QueueWorker: QueueWorker.submit,
        }
        QueueWorker.submit = submit  # type: ignore[method-assign, assignment]
        threading.Thread.start, threading.Thread.join = start, waits(threading.Thread.join)  # type: ignore[method-assign, assignment]
        ThreadPoolExecutor.submit, Future.result = submit, waits(Future.result)  # type: ignore[method-assign, assignment]

    def _wait_for(self, running: Any) -> None:
        with self.turn:
            self.turn.wait_for(lambda: self.running is not running)
        while not self.threads and not all(future.done() for future in self.futures):
            time.sleep(0)
        for thread in {*self.started}.difference(self.threads):  # These threads are about to exit.
            self.started.remove(thread)
            self.join(thread)

    def _let_threads_run(self, *, once: bool) -> None:
        """Run the script's other threads until their next operation if ``once`` is set, or else until they finish."""
        while self.threads:
            for thread in [*self.threads]:
                with self.turn:
                    self.running = thread
                    self.turn.notify_all()
                self._wait_for(thread)
            if once:
                return

    @property
    def alive(self) -> bool:
        return bool(self.threads) or self.has_fork

    def _counted(self, original: Any, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            if self.tree is None or not self._is_script():
                return result
            if self.tree:
                tree, self.tree = self.tree, None
                self.point("rmtree", tree)
            else:
                paths = args[0][1:] if name == "run" else [path for path in args if isinstance(path, str | os.PathLike)]
                self.point(name, *map(os.fspath, paths))
            return result

        return call

    def _is_script(self) -> bool:
        """Return whether the caller is the script rather than the kit."""
        frame: Any = sys._getframe(2)
        while frame:
            name = frame.f_code.co_filename
            if name.startswith(KIT):
                return False
            if name.startswith(("train.py", LIBRARY)):
                return True
            frame = frame.f_back
        return False

    def point(self, what: str, *paths: str) -> None:
        self.trace.append(what)
        self.note_complete_files()
        self.count = self.turns.count()
        if self.result:
            self.result["next"] = snapshot()
            self.end()
        if self.count == self.dies_at or (self.in_kit and self.count == self.dies_at + 1):
            self.die()
        if self.turns.yield_turn():
            self.die()
        if (thread := threading.current_thread()) in self.threads:
            with self.turn:
                self.running = None
                self.turn.notify_all()
                self.turn.wait_for(lambda: self.running is thread)

    def note_complete_files(self) -> None:
        if self.is_bare and not self.result:
            half = set(map(os.path.normpath, self.partial_files))
            previous = {path: data for path, data in self.complete.items() if path in half}
            self.complete = {path: data for path, data in snapshot().items() if path not in half} | previous

    def die(self) -> None:
        if self.is_bare:
            if self.result:
                return
            self.result = {"state": snapshot(), "previous": [self.complete]}
            if not self.in_kit:
                self.end()
        elif not self.in_kit or self.count > self.dies_at:
            self.end()

    def on_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Count the kit's own file changes, and kill the process at the chosen one."""
        writes = event == "open" and isinstance(args[2], int) and args[2] & (os.O_CREAT | os.O_TRUNC)
        is_here = threading.current_thread() in (threading.main_thread(), *self.threads)
        if (
            is_here
            and self.in_kit
            and self.count == self.dies_at
            and (writes or event in ("os.rename", "os.link", "os.remove", "os.mkdir"))
        ):
            frame: Any = sys._getframe(1)
            while frame and not frame.f_code.co_filename.startswith((KIT, "train.py", LIBRARY)):
                frame = frame.f_back
            if frame and frame.f_code.co_filename.startswith(KIT):
                self.kit_count += 1
                if self.kit_count == self.in_kit:
                    self.end()

    def end(self, error: str = "") -> None:
        """Send the results to the parent process, and kill this process."""
        self.result |= {
            "began": self.first_step,
            "rank": self.turns.rank,
            "trace": self.trace,
            "reads": self.reads,
            "error": error,
            "died": (died := bool(self.dies_at) and self.turns.operations >= self.dies_at),
        }
        if self.is_bare and "state" not in self.result:
            self.result |= {"state": snapshot(), "previous": []}
        self.send(self.result)
        self.turns.end(is_killed=died)
        os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def tmpfs(folder: Path, pages: int) -> Iterator[Path]:
    """Mount a file system of ``pages`` memory pages on ``folder``."""
    folder.mkdir(exist_ok=True)
    if libc.mount(b"tmpfs", bytes(folder), b"tmpfs", 0, f"nr_blocks={pages}".encode()):
        raise OSError(ctypes.get_errno(), "cannot mount a tmpfs; run this under `unshare --map-root-user --mount`")
    try:
        yield folder
    finally:
        libc.umount(bytes(folder))


def snapshot(folder: str = ".") -> dict[str, Any]:
    """Map each path in ``folder`` to a file's bytes, a link's target, or None for a directory."""
    contents: dict[str, Any] = {}
    for entry in os.scandir(folder):
        path = os.path.normpath(entry.path)
        if entry.is_symlink():
            contents[path] = os.readlink(path)
        elif entry.is_dir():
            contents[path] = None
            contents |= snapshot(path)
        else:
            with open(path, "rb") as file:
                contents[path] = file.read()
    return contents


def run_attempt(
    place: Path,
    text: str,
    flags: list[str],
    kit: Kit | None = None,
    *,
    dies_at: int = 0,
    in_kit: int = 0,
    second: str = "",
) -> dict[str, Any]:
    """Run a script in a child process until it is killed or finishes, and return the results.

    ``second`` is the script of a second rank, if there is one.
    """
    message_reader, message_writer = os.pipe()
    turns = Turns(2 if second else 1)
    pids = []
    for rank, script in enumerate(filter(None, (text, second))):
        if not (pid := os.fork()):
            try:
                os.close(message_reader)
                os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(turns.ranks)}
                turns.begin(rank)
                run_script(place, script, flags, kit, message_writer, dies_at, in_kit, turns)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        pids.append(pid)
    os.close(message_writer)
    results = list[dict[str, Any]]()
    with open(message_reader, "rb") as file:
        while size := file.read(8):
            results.append(pickle.loads(file.read(int.from_bytes(size, "little"))))
    for pid in pids:
        os.waitpid(pid, 0)
    turns.close()
    return merge_results(results) if results else {"error": "no answer", "began": None, "died": False}


def merge_results(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the results of all ranks. The snapshot comes from the first rank that was killed."""
    last = next((each for each in results if each["died"]), results[-1])
    merged = dict(last)
    for other in [each for each in results if each is not last]:
        merged["error"] = merged["error"] or other["error"]
        merged["died"] |= other["died"]
        merged["previous"] = [*merged.get("previous", []), *other.get("previous", [])]
        first, second = (merged, other) if merged["rank"] == 0 else (other, merged)
        merged["trace"] = first["trace"]
        if first["began"] and second["began"] and first["began"][0] != second["began"][0]:
            merged["began"] = first["began"][0], second["began"][0]  # Reported like mismatched optimizer state.
        else:
            merged["began"] = first["began"]
    return merged


def run_script(
    place: Path,
    text: str,
    flags: list[str],
    kit: Kit | None,
    message_writer: int,
    dies_at: int,
    in_kit: int,
    turns: Turns,
) -> None:
    """Run the script in the current process, which is a new child."""
    os.chdir(place)
    log = os.open(kit.log if kit else os.devnull, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)

    def send(what: Any) -> None:
        data = pickle.dumps(what)
        data = len(data).to_bytes(8, "little") + data
        while data:
            data = data[os.write(message_writer, data) :]

    sys.path[:] = [LIBRARY, *(path for path in sys.path if not path.startswith(HERE) or "site-packages" in path)]
    sys.argv = ["train.py", *flags]
    stage = Stage(send, turns, dies_at=dies_at, in_kit=in_kit, is_bare=kit is None)
    sys.modules["stage"] = stage  # type: ignore[assignment]
    if kit:
        os.environ |= kit.env()
        sys.meta_path.insert(0, SITE.ImportFinder())
        resume_guard.abort_rank = lambda problem, *_: stage.end(f"{STOPPED}{problem}")
        if in_kit:
            sys.addaudithook(stage.on_event)
    error = ""
    names = {each: getattr(stage, each) for each in ("open", "evaluate", "write_in_fork")}
    names |= {"__name__": "__main__", "QueueWorker": QueueWorker}
    try:
        exec(compile(text, "train.py", "exec"), names)
    except BaseException:
        error = traceback.format_exc()
        print(error, flush=True)
    stage.end(error)


# -- The launcher ------------------------------------------------------------------------------------


def load_sitecustomize() -> ModuleType:
    """Load the hooks' `sitecustomize` and their modules once, for all forked processes."""
    place = f"{KIT}extras/hooks/site/sitecustomize.py"
    module = ModuleType("site_of_hooks")
    module.__file__ = place
    exec(compile(Path(place).read_text(), place, "exec"), module.__dict__)
    module.import_isolated = importlib.import_module  # type: ignore[attr-defined]
    for name in module.HOOKS:
        importlib.import_module(f"launcher.extras.hooks.{name}")
    return module


class Kit:
    """Performs the launcher's work between attempts."""

    def __init__(self, folder: Path, hooks: str) -> None:
        self.hooks = hooks
        self.run = RunDir(folder / "run" / "tft-1")
        self.attempt = 0

    @property
    def log(self) -> str:
        return str(self.run.rank_log_dir(0, self.attempt) / "0.log")

    def prepare(self, dies_at: int = 0) -> None:
        """Prepare an attempt. With ``dies_at``, a first launcher is killed before that many file changes."""
        self.attempt += 1
        if dies_at and not (pid := os.fork()):
            left = iter(range(dies_at - 1, -1, -1))

            def on_event(event: str, args: tuple[Any, ...]) -> None:
                if event in ("os.rename", "os.remove", "os.mkdir", "shutil.rmtree") and not next(left):
                    os.kill(os.getpid(), signal.SIGKILL)

            sys.addaudithook(on_event)
            interrupted_save.prepare_attempt(self.run, 0, self.attempt)
            os._exit(0)
        if dies_at:
            os.waitpid(pid, 0)
        interrupted_save.prepare_attempt(self.run, 0, self.attempt)
        self.run.rank_log_dir(0, self.attempt).mkdir(parents=True, exist_ok=True)

    def flags(self) -> list[str]:
        return saved_checkpoints.resume_flags(["--resume", "{checkpoint}"], self.run, 0, self.attempt)

    def finish(self) -> None:
        interrupted_save.finalize_saves(self.run, 0, self.attempt + 1, has_finished=True)

    def stop(self) -> None:
        """Clean up as a launcher does after SIGTERM."""
        interrupted_save.finalize_saves(self.run, 0, self.attempt + 1)

    def env(self) -> dict[str, str]:
        ranks = str(self.run.rank_log_dir(0, self.attempt))
        env = {
            "TFT_REPLICA": "0",
            "TFT_ATTEMPT": str(self.attempt),
            "TFT_HOST": "vm",
            "TFT_JOB": "",
            "TFT_RUN_BEGAN": "1.0",
            "TFT_RANKS": ranks,
            "TFT_SOCKETS": ranks,
            "TFT_NODES": "1",
            "TFT_USE_HOOKS": self.hooks,
            "TFT_EVENTS": f"{ranks}/events.jsonl",
            "TFT_LOG": self.log,
        }
        return {"TFT_HOOKS": json.dumps(env)}


# -- The rules ---------------------------------------------------------------------------------------


def is_complete(data: Any) -> bool:
    """Return whether a file's contents appear complete."""
    if not isinstance(data, bytes):
        return True
    if data.startswith(b"PK"):
        return data[-22:-18] == b"PK\5\6"
    if data[8:9] == b"{":
        return len(data) == 7608 + int.from_bytes(data[:8], "little")
    return bool(data)


def describe(data: Any) -> str:
    """Summarize a file's contents for a failure message."""
    if not isinstance(data, bytes):
        return "a folder" if data is None else f"a link to {data}"
    if not is_complete(data):
        return f"{len(data)} bytes, without its end"
    with contextlib.suppress(zipfile.BadZipFile, KeyError), zipfile.ZipFile(io.BytesIO(data)) as archive:
        what = archive.read("archive/data.pkl")
        numbers = re.findall(rb"(?:weight|step|at|losses)(?:q.|\]|X....)*K(.)", what)
        return f"of step {numbers[0][0]}" if numbers else "whole"
    return repr(data[:20]) if len(data) < 40 else "whole"


NONE = object()


def harm(bare: dict[str, Any], now: dict[str, Any], *, next_too: bool) -> list[str]:
    """Check rule (a), and return the differences that the kit must not have caused.

    ``bare`` is the result of the bare run, and ``now`` has the files of the run with the kit. ``next_too`` means that
    the rank was killed inside an operation of the kit, so the script's next operation may or may not have happened.
    """
    states = [bare["state"], *bare["previous"], *([bare["next"]] if next_too and "next" in bare else [])]
    problems = []
    for path in sorted({*bare["state"], *now}):
        got, want = now.get(path, NONE), bare["state"].get(path, NONE)
        if all(got != state.get(path, NONE) for state in states):
            has = "is missing" if got is NONE else f"is {describe(got)}"
            without = "is not there" if want is NONE else f"is {describe(want)}"
            problems.append(f"(a) {path} {has}. Without the kit, it {without}")
    return problems


def differences(bare: dict[str, Any], with_kit: dict[str, Any], user: Path, kit: Kit) -> list[str]:
    """With `--hooks observe`: list every difference from the bare run, before and after the launcher has acted."""
    problems = [] if with_kit["trace"] == bare["trace"] else ["(a) with the kit, the script does something else"]
    for act in (lambda: None, kit.prepare if with_kit["died"] else kit.finish):
        act()
        with contextlib.chdir(user):
            now = snapshot()
        differing = {path for path in {*now, *bare["state"]} if now.get(path, NONE) != bare["state"].get(path, NONE)}
        problems += [f"(a) {path} differs" for path in sorted(differing)]
        files = [path for path, data in now.items() if data is not None]
        problems += [f"(a) {path} has a hard link" for path in files if (user / path).lstat().st_nlink > 1]
    return problems


class Scenario:
    """A script and its kills, from the first attempt to the last."""

    def __init__(self, text: str, kills: list[tuple[int, int]]) -> None:
        self.text = text
        self.has_flag = "--resume" in text
        self.kills = kills
        self.launcher_dies = 0
        self.hooks = "on"
        self.site = ""
        self.second = ""
        """The script of a second rank."""
        self.notes = Counter[str]()

    def run(self) -> list[str]:
        """Run all attempts, and return the problems of the first one that breaks a rule."""
        folder = Path(tempfile.mkdtemp(prefix="story-", dir=LIBRARY))
        try:
            if self.site == "full-disk":
                return self._run_on_full_disk(folder)
            with tmpfs(folder / "disk", 1000) if self.site == "scratch" else contextlib.nullcontext(folder) as disk:
                return self._run(folder, disk / "user")
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _run_on_full_disk(self, folder: Path) -> list[str]:
        """Check rule (d) on the smallest disk on which the bare script succeeds, and on slightly larger ones."""

        def attempt(pages: int, kit: Kit | None = None) -> tuple[str, dict[str, Any]]:
            with tmpfs(folder / "disk", pages) as disk:
                (user := disk / "user").mkdir()
                result = run_attempt(user, self.text, [], kit, second=self.second)
                self.notes["starts"] += 1
                if kit:
                    kit.finish()
                with contextlib.chdir(user):
                    return last_line(result), snapshot()

        expected = attempt(1000)
        needed = bisect.bisect_left(range(128), True, lo=1, key=lambda pages: attempt(pages) == expected)
        for pages in range(needed, needed + 4):
            kit = Kit(folder / str(pages), self.hooks)
            kit.prepare()
            if (actual := attempt(pages, kit)) != expected:
                differing = sorted(path for path, _ in actual[1].items() ^ expected[1].items())
                return [f"(d) {pages - needed} spare pages: {actual[0] or f'{differing[0]} differs'}"]
        return []

    def _run(self, folder: Path, user: Path) -> list[str]:
        bare = folder / "bare"
        user.mkdir()
        kit = Kit(folder, self.hooks)
        kit.prepare()
        is_checked = True  # Whether the hooks have seen everything that led to the current files.
        for number, (dies_at, in_kit) in enumerate([*self.kills, (0, 0)], 1):
            where = f"start {number}, killed after operation {dies_at}{f' and {in_kit} of the kit' if in_kit else ''}: "
            where = where if dies_at else f"start {number}, to its end: "
            flags = kit.flags() if self.has_flag else []
            shutil.rmtree(bare, ignore_errors=True)
            shutil.copytree(user, bare, symlinks=True)
            if SECOND_NODE:
                SECOND_NODE.expire_caches()
            bare_result = run_attempt(bare, self.text, flags, dies_at=dies_at, in_kit=in_kit, second=self.second)
            with_kit = run_attempt(user, self.text, flags, kit, dies_at=dies_at, in_kit=in_kit, second=self.second)
            self.notes["starts"] += 1
            log = Path(kit.log).read_text()
            if "launcher: cannot" in log:
                return [where + log]

            if problems := [*stale_reads(bare_result.get("reads", []), with_kit.get("reads", []))]:
                return [f"(c) {where}{problems[0]}"]
            if reads := sum(map(len, with_kit.get("reads", []))):
                self.notes["the second node read a file"] += reads

            if with_kit["error"].startswith(STOPPED):
                self.notes["the hooks stopped a script"] += 1
                at, loaded = bare_result["began"] or (0, None)
                return [f"(b) {where}{with_kit['error']}"] if loaded == at and is_checked else []
            if self.hooks == "observe":
                problems = differences(bare_result, with_kit, user, kit)
                if problems or not with_kit["died"]:
                    return [where + problem for problem in problems]
                continue

            if has_two_steps(with_kit) and is_checked:
                at, loaded = with_kit["began"]
                return [f"(b) {where}it trains the model of step {at} with the state of step {loaded}"]
            is_checked &= "run" not in with_kit["trace"]
            if not in_kit and with_kit["trace"] != bare_result["trace"][: len(with_kit["trace"])]:
                return [f"(a) {where}with the kit, the script does something else. {last_line(with_kit)}"]

            if has_ended := not with_kit["died"]:
                kit.finish()
            elif self.site == "stop-signal":
                kit.stop()
                is_checked &= not has_two_steps(self._resume_bare(bare, folder / "probe"))
                kit = Kit(folder / "next", self.hooks)
                kit.prepare()
            else:
                kit.prepare(self.launcher_dies)
            with contextlib.chdir(user):
                now = snapshot()
                if SECOND_NODE and has_ended:
                    SECOND_NODE.expire_caches()
                    if any(here != there for here, there in copy.deepcopy(SECOND_NODE).read().values()):
                        return [f"(c) {where}the second node sees other final files"]
            if problems := harm(bare_result, now, next_too=bool(in_kit)):
                return [where + problems[0], *problems[1:]]
            if has_ended:
                if with_kit["error"] and not bare_result["error"]:
                    return [f"(a) {where}{last_line(with_kit)}"]
                return []
        return []

    def _resume_bare(self, bare: Path, place: Path) -> dict[str, Any]:
        """Return the result of an attempt without the kit on a copy of the bare run's files."""
        shutil.rmtree(place, ignore_errors=True)
        shutil.copytree(bare, place, symlinks=True)
        return run_attempt(place, self.text, [], second=self.second)


def has_two_steps(result: dict[str, Any]) -> bool:
    """Return True if an attempt trained on a model and an optimizer state, or on two shards, of different steps."""
    at, loaded = result["began"] or (0, None)
    return loaded not in (None, at)


def last_line(result: dict[str, Any]) -> str:
    return result["error"].strip().rpartition("\n")[2]


#: The script of a second rank, which writes its own shard.
SECOND = """
import glob, os, re, torch

def number_in(path):
    return int(re.findall(r"\\d+", path)[-1])

model = torch.Model()
optimizer = torch.Optimizer(model)
found = sorted(glob.glob(PLACES), key=number_in)
if found:
    model.load_state_dict(torch.load(f"{found[-1]}/rank1.pt"))
def save(step):
    folder = FOLDER
    os.makedirs(folder, exist_ok=True)
    torch.save(model.state_dict(), f"{folder}/rank1.pt")
for step in range(model.at + 1, STEPS + 1):
    optimizer.step()
    if step % EVERY == 0:
        save(step)
    EVALUATE
"""


def random_scenario(seed: int, ranks: int, fixed: dict[str, Any]) -> Scenario:
    """Return a random scenario that uses the choices in ``fixed``."""
    rng = random.Random(seed)
    plan = normalize_plan(random_plan(rng) | fixed)
    if ranks == 2:  # The ranks share one directory for each checkpoint.
        plan = normalize_plan(
            plan | {"layout": "folders", "thread": "", "latest": "", "stages": False, "flag": False, "deletes": "after"}
        )
    kills = [(rng.randint(1, 70), rng.choice([0, 0, 1, 2, 3, 4, 5])) for _ in range(rng.randint(1, 4))]
    steps = rng.choice([7, 9, 12])
    scenario = Scenario(render_script(plan, steps), kills)
    if ranks == 2:
        values = {"EVALUATE": "evaluate()" if plan["evaluates"] else ""}
        values |= {
            "PLACES": "'out/step-*'",
            "STEPS": str(steps),
            "EVERY": str(plan["every"]),
            "FOLDER": "f'out/step-{step}'",
        }
        scenario.second = re.sub("|".join(values), lambda match: values[match[0]], SECOND)
        scenario.kills = [(count, 0) for count, _ in kills]
    scenario.launcher_dies = rng.choice([0, 0, *range(1, 9)])
    return scenario


def kind_of_problem(problem: str) -> str:
    """Return a key that is equal for problems that differ only in numbers."""
    rule = re.search(r"\((a|b|c|d)\)", problem)
    text = problem.partition(": ")[2] or problem
    return (rule[0] if rule else "(?)") + " " + re.sub(r"\d+", "N", text)[:90]


def kill_at_each_operation(text: str) -> int:
    """Kill a script after each of its operations in turn. Return 1 if a rule was broken, or else 0."""
    counts = Counter[str]()
    for count in range(1, 500):
        scenario = Scenario(text, [(count, 0)])
        problems = scenario.run()
        if not problems and scenario.notes["starts"] < 2:
            break  # The script finished before the kill.
        if problems and not counts[kind_of_problem(problems[0])]:
            print("; ".join(problems), flush=True)
        counts.update(map(kind_of_problem, problems[:1]))
    print(f"something is wrong after {counts.total()} of {count - 1} operations")
    return int(bool(counts))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scripts", type=int, default=500)
    parser.add_argument("--seed", type=int, default=1, help="seed of the first script")
    parser.add_argument("--ranks", type=int, default=1, choices=(1, 2))
    parser.add_argument("--script", help="path of a script to kill after each of its operations in turn")
    parser.add_argument("--hooks", default="on", choices=("on", "observe"))
    parser.add_argument(
        "--fix",
        type=json.loads,
        default={},
        help='choices that all scripts share, such as {"thread": "pool"}. {"thread": "queue"} is available only here',
    )
    parser.add_argument("--nfs", action="store_true", help="treat the directory as NFS")
    parser.add_argument("--site", default="", choices=("scratch", "full-disk", "stop-signal"), help="see above")
    parser.add_argument("--second-node", metavar="HOST:PORT", help="where tests/nfs/read_files.py listens")
    parser.add_argument("--show", action="store_true", help="print the scripts that fail")
    args = parser.parse_args()
    if args.second_node:
        global SECOND_NODE
        SECOND_NODE = SecondNode(args.second_node)
    if args.nfs:
        file_systems._file_system_of_folder = lambda folder: file_systems.FileSystem("nfs")
    for name, text in LIBRARIES.items():
        (Path(LIBRARY) / name).parent.mkdir(parents=True, exist_ok=True)
        (Path(LIBRARY) / name).write_text(text)
    if args.script:
        return kill_at_each_operation(Path(args.script).read_text())
    started = time.monotonic()
    failures: dict[str, list[tuple[int, str]]] = {}
    notes = Counter[str]()
    for seed in range(args.seed, args.seed + args.scripts):
        scenario = random_scenario(seed, args.ranks, args.fix)
        scenario.site = args.site
        if args.site == "stop-signal":  # A new run has no `{checkpoint}`.
            scenario = random_scenario(seed, args.ranks, args.fix | {"flag": False})
            scenario.site, scenario.kills = args.site, [(scenario.kills[0][0], 0)]
        if args.hooks == "observe":  # a kill inside the kit has no counterpart in the bare run
            scenario.hooks, scenario.kills = args.hooks, [(count, 0) for count, _ in scenario.kills]
        problems = scenario.run()
        notes += scenario.notes
        if problems:
            failures.setdefault(kind_of_problem(problems[0]), []).append((seed, problems[0]))
            print(f"script {seed}: {'; '.join(problems)[:300]}", flush=True)
            if args.show:
                print(scenario.text, flush=True)
    count = sum(map(len, failures.values()))
    print(
        f"{args.scripts} scripts, {notes.pop('starts', 0)} starts, {time.monotonic() - started:.0f} s: {count} scripts fail"
    )
    for note, times in notes.items():
        print(f"  {times} times {note}")
    for kind, cases in sorted(failures.items(), key=lambda each: -len(each[1])):
        print(f"  {len(cases)} times {kind}\n      such as seed {cases[0][0]}: {cases[0][1][:300]}")
    return int(count > 0)


if __name__ == "__main__":
    from launcher.extras.hooks import file_systems, resume_guard
    from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
    from launcher.run.directory import RunDir

    interrupted_save.logger.disabled = True
    SITE = load_sitecustomize()
    gc.freeze()  # Otherwise, each fork copies the pages of all objects.
    sys.dont_write_bytecode = False  # Otherwise, each attempt compiles the fakes.
    pid = os.getpid()
    try:
        sys.exit(main())
    finally:
        if os.getpid() == pid:
            shutil.rmtree(LIBRARY, ignore_errors=True)
