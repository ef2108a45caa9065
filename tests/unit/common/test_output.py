"""A full disk loses log lines, but does not crash the process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PRINTING_PROGRAM = """if True:
    import sys
    from launcher.common import output

    output.ignore_write_errors()
    for number in range(3):
        print("step", number, "ä" * 70_000)
    print("an error", file=sys.stderr, flush=True)
"""


def run_printing_program(log: Path) -> int:
    with log.open("ab") as file:
        return subprocess.run(
            [sys.executable, "-c", PRINTING_PROGRAM], stdout=file, stderr=file, timeout=60, check=False
        ).returncode


def test_process_survives_printing_to_full_disk() -> None:
    assert run_printing_program(Path("/dev/full")) == 0


def test_ignore_write_errors_keeps_all_output_if_disk_has_space(tmp_path: Path) -> None:
    assert run_printing_program(tmp_path / "log") == 0
    lines = (tmp_path / "log").read_text().splitlines()
    assert [line[:6] for line in lines] == ["step 0", "step 1", "step 2", "an err"]
    assert len(lines[2]) == len("step 2 ") + 70_000
