"""Parts of a GPU check, for its tests."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.gpu_check.machine import Machine


def answers(machine: Machine, does: str) -> Iterator[str]:
    yield f"- it {does} on a {machine.device}"
    if does == "fails":
        raise RuntimeError("no such device")
    if does == "hangs":
        child = subprocess.Popen(["sleep", "600"])
        Path(os.environ["CHILD"]).write_text(f"{child.pid}\n")
        time.sleep(600)
