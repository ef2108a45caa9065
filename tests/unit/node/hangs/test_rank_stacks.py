"""Tests of inspecting ranks through their private Unix sockets."""

from __future__ import annotations

import contextlib
import json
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

from launcher.node.hangs.blamed_rank import RankSnapshot, find_culprit
from launcher.node.hangs.rank_stacks import (
    RankProcess,
    inspect_ranks,
    parse_collectives,
    process_state,
    record_profile,
    temporary_socket_dir,
    unresponsive_reason,
    wait_for_stack_dump,
)
from launcher.train.runtime.debug_server import BACKGROUND_GROUP_DESC
from tests.support.fake_sleep import replace_sleep

FLIGHT_RECORDER_JSON = """{"pg_config": {"": {"ranks": "[]"}}, "entries": [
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
    """Responds like torch's worker server."""

    bodies: ClassVar = {"/handler/fr_trace_json": FLIGHT_RECORDER_JSON, "/handler/dump_traceback": STACKS}

    def do_POST(self) -> None:
        text = self.bodies.get(self.path)
        self.send_response(404 if text is None else 200)
        self.end_headers()
        self.wfile.write((text or "no such handler").encode())

    def log_message(self, *args: object) -> None: ...


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    code = "import time; print('up', flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        while process_state(process.pid) != "S":  # During startup, the process may be in disk wait.
            time.sleep(0.01)
        yield process
        process.kill()


def test_rank_socket_directory_is_private_and_removed_afterwards() -> None:
    with temporary_socket_dir() as folder:
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        assert folder.stat().st_uid == os.getuid()
    assert not folder.exists()


class OldHandler(Handler):
    """Responds like the worker server of torch 2.4 on a CPU."""

    bodies: ClassVar = {"/handler/dump_traceback": STACKS}


@contextlib.contextmanager
def served_rank(folder: Path, pid: int, handler: type[Handler]) -> Iterator[RankProcess]:
    """Yield a rank whose socket is served by ``handler``."""
    path = folder / "0"
    with Server(str(path), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield RankProcess(rank=0, pid=pid, gpu=0, socket=path, stack_dump_path=folder / "stacks")
        server.shutdown()


def test_inspecting_rank_with_old_torch_yields_stack_but_no_collectives_or_profile(
    tmp_path: Path, sleeper: subprocess.Popen[bytes]
) -> None:
    with served_rank(tmp_path, sleeper.pid, OldHandler) as process:
        (rank,) = inspect_ranks([process])
        problem = record_profile([process], 0, 0.1, str(tmp_path / "profile"))
        assert record_profile([process], 1, 0.1, str(tmp_path / "profile")) is None
    assert (rank.trouble, str(rank.line), rank.calls) == ("", "my_loss.py:40", ())
    assert problem == "rank 0 did not write a trace: a trace requires torch 2.10 or newer"


def test_inspect_ranks_returns_current_source_line_and_collective_calls(
    tmp_path: Path, sleeper: subprocess.Popen[bytes]
) -> None:
    with served_rank(tmp_path, sleeper.pid, Handler) as process:
        (rank,) = inspect_ranks([process], "w0")

    assert (rank.trouble, str(rank.line)) == ("", "my_loss.py:40")
    assert [(str(call), call.shape, call.t, call.done) for call in rank.calls] == [
        ("all_reduce 7", "Float[4]", 2.0, False)
    ]


def entry(name: str, number: int, state: str, group: tuple[str, str] = ("0", "default_pg")) -> dict[str, object]:
    """Return a Flight Recorder entry for a collective."""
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


def test_parse_collectives_ignores_background_checkpoint_group() -> None:
    background_call = entry("gloo:all_gather", 3, "scheduled", ("9", BACKGROUND_GROUP_DESC))
    training_call = entry("gloo:all_reduce", 7, "completed")
    assert [str(call) for call in parse_collectives({"entries": [background_call, training_call]})] == ["all_reduce 7"]


def test_parse_collectives_ignores_cross_replica_nccl_calls() -> None:
    """The completion of these calls is never recorded, so they would look like waits."""
    exchanges = [
        {**entry("nccl:all_to_all", number, "started", (name, "undefined")), "pg_id": number}
        for number, name in enumerate(["", "torchft_0123_rank_1"])
    ]
    training_call = entry("nccl:_all_gather_base", 900, "completed")
    assert [str(call) for call in parse_collectives({"entries": [*exchanges, training_call]})] == [
        "_all_gather_base 900"
    ]


def test_rank_missing_from_gloo_collective_is_blamed_despite_higher_nccl_count() -> None:
    """On GPUs, the default process group has both backends, and torch records them under the same name."""

    def rank(number: int, latest_gloo_number: int, *, waits: bool) -> RankSnapshot:
        nccl_call = entry("nccl:_all_gather_base", 900, "completed")
        gloo_call = entry("gloo:all_reduce", latest_gloo_number, "scheduled" if waits else "completed")
        return RankSnapshot(rank=number, calls=parse_collectives({"entries": [nccl_call, gloo_call]}))

    blame = find_culprit([rank(0, 7, waits=True), rank(1, 7, waits=True), rank(2, 6, waits=False)])
    assert blame is not None
    assert blame.message == "rank 2 did not enter all_reduce 7"


def test_inspect_ranks_resumes_suspended_rank_to_read_its_stack_only_on_request(tmp_path: Path) -> None:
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
        while process_state(stopped.pid) != "S":  # Wait until the process has reached the sleep.
            time.sleep(0.01)

        stopped.send_signal(signal.SIGSTOP)
        while process_state(stopped.pid) != "T":
            time.sleep(0.01)

        process = RankProcess(rank=0, pid=stopped.pid, gpu=0, socket=tmp_path / "none", stack_dump_path=file)
        (live,) = inspect_ranks([process])
        assert (live.trouble, live.line) == ("is stopped", None)
        assert process_state(stopped.pid) == "T", "a normal inspection must not resume the process"

        (last,) = inspect_ranks([process], resume_stopped=True)
        assert last.trouble == "is stopped"
        assert last.line is not None, "the line in which it was stopped"
        stopped.kill()


BUSY_RANK = """
import faulthandler, signal, sys, threading

def recurse(depth):
    return depth and recurse(depth - 1)

faulthandler.register(signal.SIGQUIT, file=open(sys.argv[1], "a"))
for _ in range(8):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
print("up", flush=True)
while True:
    recurse(50)
"""


def test_stack_of_a_stopped_rank_is_dumped_before_its_main_thread_continues(tmp_path):
    dump = tmp_path / "0.stacks"
    with subprocess.Popen([sys.executable, "-c", BUSY_RANK, dump], stdout=subprocess.PIPE) as rank:
        try:
            rank.stdout.readline()
            process = RankProcess(rank=0, pid=rank.pid, gpu=0, socket=tmp_path / "none", stack_dump_path=dump)
            for _ in range(10):
                rank.send_signal(signal.SIGSTOP)
                os.waitid(os.P_PID, rank.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                (snapshot,) = inspect_ranks([process], resume_stopped=True)
                assert snapshot.stacks.split("\n\n")[-1].startswith("Current thread")
                assert snapshot.stack[-1].function == "<module>"
        finally:
            rank.kill()


def test_unresponsive_rank_is_distinguished_from_exiting_rank(tmp_path: Path, sleeper: subprocess.Popen[bytes]) -> None:
    process = RankProcess(rank=0, pid=sleeper.pid, gpu=0, socket=tmp_path / "none", stack_dump_path=tmp_path / "none")
    assert inspect_ranks([process])[0].trouble == "does not answer"
    (tmp_path / "0.error").touch()
    assert inspect_ranks([process])[0].trouble == "has ended", "a rank that wrote an error file is about to exit"

    (tmp_path / "0.error").unlink()
    why = "NCCL error: remote process exited or there was a network error"
    (tmp_path / "0.log").write_text(f"Process group watchdog thread terminated with exception: {why}\n")
    assert inspect_ranks([process])[0].trouble == "has ended", (
        "torch is aborting the rank, which may be writing a core dump"
    )
    assert unresponsive_reason(process, "D") == "has ended"


@pytest.mark.parametrize("has_recorder", [True, False], ids=["torch 2.15 or later", "torch ignores the backend"])
def test_inspect_ranks_reads_recorder_of_rewritten_nccl_backend_and_repeats_no_gloo_call(
    tmp_path: Path, sleeper: subprocess.Popen[bytes], has_recorder: bool
) -> None:
    nccl = json.dumps({"entries": [entry("nccl2:all_gather", 812, "scheduled")]})

    class RewrittenHandler(Handler):
        bodies: ClassVar = Handler.bodies | {
            "/handler/fr_trace_json?backend=nccl2": nccl if has_recorder else FLIGHT_RECORDER_JSON
        }

    with served_rank(tmp_path, sleeper.pid, RewrittenHandler) as process:
        (rank,) = inspect_ranks([process])

    expected = [("0 over NCCL", "all_gather 812")] * has_recorder + [("0", "all_reduce 7")]
    assert [(call.group, str(call)) for call in rank.calls] == expected


def test_stack_dump_is_awaited_through_pauses_of_a_slow_file_system(tmp_path, monkeypatch):
    earlier = 'Current thread 0x1 (most recent call first):\n  File "old.py", line 1 in old\n'
    other = 'Thread 0x2 (most recent call first):\n  File "other.py", line 2 in run\n\n'
    parts = [other, "Current thread 0x1 (most recent call first):\n", '  File "a.py", line 3 in m', "ain\n"]
    writes = iter(text for part in parts for text in (part, ""))
    file = tmp_path / "0.stacks"
    file.write_text(earlier)
    replace_sleep(monkeypatch, lambda _: file.write_text(file.read_text() + next(writes)))

    assert wait_for_stack_dump(file, len(earlier)) == "".join(parts)
