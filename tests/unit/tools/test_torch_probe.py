"""Tests of the script that `launcher doctor` runs in the user's Python."""

import subprocess
import sys

from launcher.tools.probe import TORCH_PROBE_SCRIPT


def test_torch_probe_loads_in_python_without_the_launcher() -> None:
    code = f"import runpy; runpy.run_path({str(TORCH_PROBE_SCRIPT)!r})"
    subprocess.run([sys.executable, "-I", "-S", "-c", code], check=True, timeout=60)
