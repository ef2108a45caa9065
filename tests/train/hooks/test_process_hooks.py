"""Ranks of a torchrun command: what their script notices, what is known of it, and what it may not write over."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from launcher.common import parent
from launcher.common.events import read_events
from launcher.own_command.saved_checkpoints import read_saves, was_finished_by_ranks
from launcher.recovery.failures import unwrap_exit_code
from launcher.train import failure
from launcher.train.hooks.saved_files import RESUME_RECORD, SaveRecord
from tests.support.hooked_scripts import HOOK_VARIABLES, run_with_hooks
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("end", ["raise ValueError('no data')", "import torch; raise ValueError('no data')"])
def test_an_error_is_shown_as_always_and_noted(tmp_path: Path, end: str) -> None:
    done = run_with_hooks(tmp_path, end)

    assert done.returncode == 1
    assert done.stderr.endswith("ValueError: no data\n")
    assert "launcher" not in done.stderr
    why = json.loads((tmp_path / "0.error").read_text())
    assert why["message"] == "ValueError: no data"
    assert why["cause"] == "CRASH"


def test_the_hooks_need_python_3_10_only() -> None:
    """And nothing but the standard library, until the script has imported torch."""
    try:
        subprocess.run(["python3.10", "-c", ""], capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("there is no Python 3.10")
    code = (
        f"import sys; sys.path.append({str(REPOSITORY)!r}); import launcher.train.hooks.process_hooks, "
        "launcher.train.hooks.torchrun_agent, launcher.recovery.hangs.node_watcher"
    )
    subprocess.run(["python3.10", "-I", "-S", "-c", code], check=True)


def test_replica_groups_need_a_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(HOOK_VARIABLES, "NUM_REPLICA_GROUPS", "2")
    done = run_with_hooks(tmp_path, TRAINS)

    assert done.returncode == 1
    assert "each of the 2 replica groups would train a separate model" in done.stderr


TRAINS = """
import os
os.environ["OMP_NUM_THREADS"] = "1"  # before torch reads it
import before_torch, torch
assert torch.get_num_threads() == 1
weight = torch.nn.Parameter(torch.ones(4))
optimizer = torch.optim.Adam([weight])
for step in range(3):
    weight.sum().backward()
    optimizer.step()
torch.save({"weight": weight}, "ckpt.pt")
"""


FREES = """
import gc, weakref
kept = [weakref.ref(tensor) for tensor in (weight, *optimizer.state[weight].values())]
del weight, optimizer
gc.collect()
assert [each() for each in kept] == [None] * 4, "a GPU would have no room for the next training"
"""


def test_steps_and_checkpoints_are_known_and_no_tensor_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(HOOK_VARIABLES, "NUM_REPLICA_GROUPS", "1")
    done = run_with_hooks(tmp_path, TRAINS + FREES)

    assert done.returncode == 0, done.stderr
    assert not [*tmp_path.glob("*.error")]
    events = list(read_events((tmp_path / "events.jsonl").read_bytes()))
    assert [(event.kind, event.get("step")) for event in events] == [
        ("start", None),
        *[("commit", step) for step in range(3)],
        ("busy", None),
        ("busy", None),
        ("end", None),
    ]
    (save,) = read_saves(tmp_path, is_open=True)  # No step followed, so the launcher commits it.
    assert save.step == 3
    assert was_finished_by_ranks(tmp_path, save)


@pytest.mark.parametrize(
    ("last", "has_ended"),
    [
        ("pass", True),
        ("sys.exit()", True),
        ("os.kill(os.getpid(), 11)", False),
        ("sys.exit(3)", False),
        ("raise SystemExit('no data')", False),
        ("raise ValueError", False),
    ],
)
def test_it_is_known_whether_a_script_has_run_to_its_end(tmp_path: Path, last: str, has_ended: bool) -> None:
    """A process may crash or hang after that, and has finished nevertheless."""
    crashes = "import atexit, os, sys\natexit.register(os._exit, 7)\n"
    done = run_with_hooks(tmp_path, f"{crashes}{TRAINS}{last}\n")

    assert done.returncode in (7, -11), done.stderr
    events = [*read_events((tmp_path / "events.jsonl").read_bytes())]
    assert [event.get("step") for event in events[:2]] == [None, 0], "also if it crashes right after its first step"
    assert ("end" in [event.kind for event in events]) is has_ended


@pytest.mark.parametrize(
    ("line", "message", "is_mistake"),
    [
        ("{}['lr']", "KeyError: 'lr'", True),
        ("os.mkdir('.')", "FileExistsError: [Errno 17] File exists: '.'", True),
        ("os.listdir('none')", "FileNotFoundError: [Errno 2] No such file or directory: 'none'", False),
    ],
)
def test_an_exception_that_a_script_has_caught_is_why_it_ends(
    tmp_path: Path, line: str, message: str, is_mistake: bool
) -> None:
    """Hydra does that, and ends with a hint. It is a mistake if each start would meet it again."""
    hides = f"import os, sys, torch\ntry:\n    {line}\nexcept Exception:\n    print('Set FULL=1')\n    sys.exit(1)\n"
    assert run_with_hooks(tmp_path, hides).returncode == 1
    why = json.loads((tmp_path / "0.error").read_text())
    assert (why["message"], why["is_mistake"]) == (message, is_mistake)


#: Of a process that has started the ranks by torch.multiprocessing, and by Ray Train.
SPAWNS = "e = ProcessExitedException('SIGKILL', error_index=1, error_pid=7, exit_code=-9)"
HAS_ACTORS = "e = Exception('x'); e.worker_failures = {0: ValueError(), 1: type('ActorDiedError', (Exception,), {})()}"


@pytest.mark.parametrize(("starts", "status"), [(SPAWNS, -9), (HAS_ACTORS, -failure.UNKNOWN_SIGNAL)])
def test_it_is_known_which_rank_was_killed(tmp_path: Path, starts: str, status: int) -> None:
    (tmp_path / "1.rank").write_text('{"own_pid": 7, "local": 1}')
    run_with_hooks(tmp_path, f"from torch.multiprocessing.spawn import ProcessExitedException\n{starts}\nraise e")
    assert unwrap_exit_code(tmp_path / "1.error", 7, 1) == status
    assert not [*tmp_path.glob("*.error")]


HANDLER = "import signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"


@pytest.mark.parametrize(
    ("begin", "last", "why"),
    [
        ("", "os._exit(0)", None),  # some scripts end so
        ("", "raise ValueError", "ValueError: "),
        ("", "sys.exit(3)", ""),
        (HANDLER, "os.kill(os.getpid(), 15)", "the process received SIGTERM"),
    ],
)
def test_a_training_that_is_cut_short_leaves_a_sign(tmp_path: Path, begin: str, last: str, why: str | None) -> None:
    """Behind a pipe, the exit code does not say it."""
    run_with_hooks(tmp_path, f"import sys\n{begin}{TRAINS}{last}\n")
    errors = [json.loads(path.read_text()) for path in tmp_path.glob("*.error")]
    assert [error["message"] for error in errors] == ([] if why is None else [why])
    assert all((tmp_path / f"{error['pid']}{parent.TRAINING_MARKER_SUFFIX}").exists() for error in errors)
    if last == "raise ValueError":
        assert run_with_hooks(tmp_path, TRAINS).returncode == 0
        assert not [*tmp_path.glob("*.error")], "the command has gone on"


def test_the_checkpoint_of_an_earlier_start_stays(tmp_path: Path) -> None:
    """With torch itself. The script begins anew each time."""
    folder = tmp_path / "ranks" / "0.1"
    folder.mkdir(parents=True)
    assert run_with_hooks(folder, TRAINS).returncode == 0
    place = folder / "ckpt.pt"
    saved = place.read_bytes()
    SaveRecord(step=9, files={str(place): place.stat().st_ino}, checkpoint=str(place)).write(
        str(folder / RESUME_RECORD)
    )

    assert run_with_hooks(folder, TRAINS).returncode == 0
    (second,) = (tmp_path / "kept" / "0-1-before").rglob("ckpt.pt")
    assert second.read_bytes() == saved
