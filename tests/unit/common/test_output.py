"""A full disk costs lines of a log, and no process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PRINTS = """if True:
    import sys
    from launcher.common import output

    output.ignore_write_errors()
    for number in range(3):
        print("step", number, "ä" * 70_000)
    print("an error", file=sys.stderr, flush=True)
"""


def prints(log: Path) -> int:
    with log.open("ab") as file:
        return subprocess.run(
            [sys.executable, "-c", PRINTS], stdout=file, stderr=file, timeout=60, check=False
        ).returncode


def test_a_process_whose_disk_is_full_goes_on() -> None:
    assert prints(Path("/dev/full")) == 0


def test_everything_is_written_where_there_is_room(tmp_path: Path) -> None:
    assert prints(tmp_path / "log") == 0
    lines = (tmp_path / "log").read_text().splitlines()
    assert [line[:6] for line in lines] == ["step 0", "step 1", "step 2", "an err"]
    assert len(lines[2]) == len("step 2 ") + 70_000
