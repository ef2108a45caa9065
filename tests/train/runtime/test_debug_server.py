"""The debug server's handler for profile requests, and its shutdown."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from launcher.train.runtime.debug_server import handle_profile_request
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.torch


def test_failed_profile_export_closes_directory_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: str) -> None:
        raise OSError("the disk is full")

    profiler = SimpleNamespace(export_chrome_trace=fail)
    monkeypatch.setattr(torch.profiler, "profile", lambda **options: contextlib.nullcontext(profiler))
    request = SimpleNamespace(get_param={"seconds": "0", "path": str(tmp_path / "trace.json")}.get)
    with pytest.raises(OSError, match="the disk is full"):
        handle_profile_request(request, None)
    assert str(tmp_path) not in [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]


EXIT_DURING_REQUEST = """
import ctypes, os, select, socket, sys, threading, time
from torch._C import _distributed_c10d
from launcher.train.runtime import debug_server

debug_server.STOP_TIMEOUT_SECONDS = float(sys.argv[2])
has_started = threading.Event()

def answer(request, response):
    has_started.set()
    time.sleep(float(sys.argv[1]))
    response.set_status(200)

ctypes.pythonapi.Py_IncRef(ctypes.py_object(answer))
_distributed_c10d._register_handler("slow", answer)
client = socket.socket(socket.AF_UNIX)
with debug_server.serve_debug_requests():
    client.connect(os.environ["TFT_SOCKETS"] + "/0")
    client.sendall(b"POST /handler/slow HTTP/1.0\\r\\nContent-Length: 0\\r\\n\\r\\n")
    assert has_started.wait(30)
print("answered" if select.select([client], [], [], 0)[0] else "unanswered")
"""


@pytest.mark.parametrize(("request_seconds", "timeout", "outcome"), [(0.5, 30, "answered"), (600, 0.1, "unanswered")])
def test_rank_exits_during_a_request_that_runs_python_code(tmp_path, request_seconds, timeout, outcome) -> None:
    env = {**os.environ, "TFT_SOCKETS": str(tmp_path), "RANK": "0"}
    argv = [sys.executable, "-c", EXIT_DURING_REQUEST, str(request_seconds), str(timeout)]
    assert subprocess.check_output(argv, cwd=REPOSITORY, env=env, text=True, timeout=60).strip() == outcome
