"""The process of the lighthouse: what it prints."""

from __future__ import annotations

import re
import subprocess
import sys

from tests.support.paths import REPOSITORY

#: Stands in for torchft's module, whose threads print each line in several parts, some time after the server has
#: started.
TORCHFT = """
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
exec({TORCHFT!r}, native.__dict__)
server.load_native_module = lambda: native
server.signal.pause = lambda: sys.exit(native.thread.join())
server.main()
"""


def test_its_line_is_not_mixed_with_those_of_torchft() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1, done.stderr
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\S+ \[INFO\] .* listening on: http://127.0.0.1:1", lines[0])
