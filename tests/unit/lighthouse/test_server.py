"""Tests of the output of the lighthouse's server process."""

from __future__ import annotations

import re
import subprocess
import sys

from tests.support.paths import REPOSITORY

#: Stands in for torchft's module, whose threads print each line in several parts, some time after the server has
#: started.
FAKE_TORCHFT = """
import os, runpy, threading, time

PARTS = [
    "2026-11-20T14:31:46.888", " [INFO] [torchft::lighthouse] - ", "Lighthouse listening on: http://vm:1", "\\n",
    "2026-11-20T14:31:46.889", " [INFO] [torchft::lighthouse] - ", "Quorum status: nobody has come", "\\n",
]

class LighthouseServer:
    def __init__(self, **options):
        global thread
        thread = threading.Thread(target=self.log, daemon=True)
        thread.start()

    def log(self):
        for part in PARTS:
            time.sleep(0.01)
            os.write(2, part.encode())

    def address(self):
        return "http://vm:1"
"""
PROGRAM = f"""
import sys, types
sys.path.insert(0, "launcher/lighthouse")
import server

native = types.ModuleType("torchft")
exec({FAKE_TORCHFT!r}, native.__dict__)
server.load_native_module = lambda: native
server.signal.pause = lambda: sys.exit(native.thread.join())
server.main()
"""


def test_lighthouse_server_prints_only_one_intact_listening_line_at_startup() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    lines = result.stderr.strip().splitlines()
    assert len(lines) == 1, result.stderr
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\S+ \[INFO\] .* listening on: http://127.0.0.1:1", lines[0])
