"""Ranks are asked over sockets that only their user can reach."""

from __future__ import annotations

import contextlib
import os
import signal
import socketserver
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import ClassVar

import pytest

from launcher.recovery.hangs.blamed_rank import RankSnapshot, find_culprit
from launcher.recovery.hangs.rank_stacks import (
    RankProcess,
    inspect_ranks,
    parse_collectives,
    process_state,
    record_profile,
    temporary_socket_dir,
    unresponsive_reason,
)
from launcher.train.debug_server import BACKGROUND_GROUP_DESC

RECORDED = """{"pg_config": {"": {"ranks": "[]"}}, "entries": [
  {"process_group": ["0", "default_pg"], "collective_seq_id": 7, "profiling_name": "gloo:all_reduce", "is_p2p": false,
   "input_dtypes": ["Float"], "input_sizes": [[4]], "time_created_ns": 2000000000, "retired": false,
   "state": "scheduled"}
]}"""
STACKS = """Current thread 0x1 (most recent call first):
  <no Python frame>

Thread 0x2 (most recent call first):
  File "/home/me/beside.py", line 3 in other

Thread 0x3 (most recent call first):
  File "/home/me/my_loss.py", line 40 in loss
  File "/home/me/train.py", line 7 in <module>
"""


class Server(socketserver.UnixStreamServer):
    def get_request(self) -> tuple[object, tuple[str, int]]:  # type: ignore[override]
        return super().get_request()[0], ("", 0)


class Handler(BaseHTTPRequestHandler):
    """Answers as torch's server does."""

    answers: ClassVar = {"/handler/fr_trace_json": RECORDED, "/handler/dump_traceback": STACKS}

    def do_POST(self) -> None:
        text = self.answers.get(self.path)
        self.send_response(404 if text is None else 200)
        self.end_headers()
        self.wfile.write((text or "no such handler").encode())

    def log_message(self, *details: object) -> None: ...


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    code = "import time; print('up', flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        while process_state(process.pid) != "S":  # while it starts, it may wait for the disk
            time.sleep(0.01)
        yield process
        process.kill()


def test_only_the_user_can_enter_the_folder_of_the_sockets() -> None:
    with temporary_socket_dir() as folder:
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        assert folder.stat().st_uid == os.getuid()
    assert not folder.exists()


class OldHandler(Handler):
    """Answers as torch 2.4 does on a CPU."""

    answers: ClassVar = {"/handler/dump_traceback": STACKS}


@contextlib.contextmanager
def answering(folder: Path, pid: int, handler: type[Handler]) -> Iterator[RankProcess]:
    """A rank for which a server answers."""
    path = folder / "0"
    with Server(str(path), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield RankProcess(rank=0, pid=pid, gpu=0, socket=path, stack_dump_path=folder / "stacks")
        server.shutdown()


def test_a_rank_with_an_old_torch_tells_its_line(tmp_path: Path, sleeper: subprocess.Popen[bytes]) -> None:
    with answering(tmp_path, sleeper.pid, OldHandler) as process:
        (rank,) = inspect_ranks([process])
        problem = record_profile(process, 0.1, str(tmp_path / "profile"))
    assert (rank.trouble, str(rank.line), rank.calls) == ("", "my_loss.py:40", ())
    assert problem == "rank 0 did not write a profile: profiling requires torch 2.10 or newer"


def test_a_rank_tells_its_line_and_its_collectives(tmp_path: Path, sleeper: subprocess.Popen[bytes]) -> None:
    with answering(tmp_path, sleeper.pid, Handler) as process:
        (rank,) = inspect_ranks([process], "w0")

    assert (rank.trouble, str(rank.line)) == ("", "my_loss.py:40")
    assert [(str(call), call.shape, call.t, call.done) for call in rank.calls] == [
        ("all_reduce 7", "Float[4]", 2.0, False)
    ]


def entry(name: str, number: int, state: str, group: tuple[str, str] = ("0", "default_pg")) -> dict[str, object]:
    """A collective, as the Flight Recorder tells it."""
    return {
        "process_group": group,
        "profiling_name": name,
        "collective_seq_id": number,
        "state": state,
        "retired": False,
        "is_p2p": False,
        "time_created_ns": number,
        "input_dtypes": [],
        "input_sizes": [],
    }


def test_a_rank_that_writes_its_part_of_a_checkpoint_for_longer_holds_up_nobody() -> None:
    waits_for_it = entry("gloo:all_gather", 3, "scheduled", ("9", BACKGROUND_GROUP_DESC))
    trains = entry("gloo:all_reduce", 7, "completed")
    assert [str(call) for call in parse_collectives({"entries": [waits_for_it, trains]})] == ["all_reduce 7"]


def test_what_replica_groups_exchange_over_nccl_never_looks_like_a_wait() -> None:
    """Nothing notes its end."""
    exchanges = [
        {**entry("nccl:all_to_all", number, "started", (name, "undefined")), "pg_id": number}
        for number, name in enumerate(["", "torchft_0123_rank_1"])
    ]
    trains = entry("nccl:_all_gather_base", 900, "completed")
    assert [str(call) for call in parse_collectives({"entries": [*exchanges, trains]})] == ["_all_gather_base 900"]


def test_a_rank_that_gloo_misses_is_found_though_nccl_has_counted_further() -> None:
    """On GPUs, the process group of all ranks has both, and torch gives them the same name."""

    def rank(number: int, newest_of_gloo: int, *, waits: bool) -> RankSnapshot:
        of_nccl = entry("nccl:_all_gather_base", 900, "completed")
        of_gloo = entry("gloo:all_reduce", newest_of_gloo, "scheduled" if waits else "completed")
        return RankSnapshot(rank=number, calls=parse_collectives({"entries": [of_nccl, of_gloo]}))

    found = find_culprit([rank(0, 7, waits=True), rank(1, 7, waits=True), rank(2, 6, waits=False)])
    assert found is not None
    assert found.message == "rank 2 did not enter all_reduce 7"


def test_a_stopped_rank_says_where_it_is_before_it_is_ended(tmp_path: Path) -> None:
    file = tmp_path / "stacks"
    code = (
        "import faulthandler, signal, time\n"
        f"file = open({str(file)!r}, 'a')\n"
        "faulthandler.register(signal.SIGQUIT, file=file)\n"
        "print('up', flush=True)\n"
        "time.sleep(60)"
    )

    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as stopped:
        assert stopped.stdout is not None
        stopped.stdout.readline()
        while process_state(stopped.pid) != "S":  # it is still in the line before
            time.sleep(0.01)

        stopped.send_signal(signal.SIGSTOP)
        while process_state(stopped.pid) != "T":
            time.sleep(0.01)

        process = RankProcess(rank=0, pid=stopped.pid, gpu=0, socket=tmp_path / "none", stack_dump_path=file)
        (live,) = inspect_ranks([process])
        assert (live.trouble, live.line) == ("is stopped", None)
        assert process_state(stopped.pid) == "T", "a look changes nothing"

        (last,) = inspect_ranks([process], resume_stopped=True)
        assert last.trouble == "is stopped"
        assert last.line is not None, "the line in which it was stopped"
        stopped.kill()


def test_a_rank_that_does_not_answer_is_in_trouble(tmp_path: Path, sleeper: subprocess.Popen[bytes]) -> None:
    process = RankProcess(rank=0, pid=sleeper.pid, gpu=0, socket=tmp_path / "none", stack_dump_path=tmp_path / "none")
    assert inspect_ranks([process])[0].trouble == "does not answer"
    (tmp_path / "0.error").touch()
    assert inspect_ranks([process])[0].trouble == "has ended", "it fails, and needs a moment to end"

    (tmp_path / "0.error").unlink()
    why = "NCCL error: remote process exited or there was a network error"
    (tmp_path / "0.log").write_text(f"Process group watchdog thread terminated with exception: {why}\n")
    assert inspect_ranks([process])[0].trouble == "has ended", (
        "torch aborts it, and its memory may be written to a disk"
    )
    assert unresponsive_reason(process, "D") == "has ended"
