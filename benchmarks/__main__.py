"""Run the published timing benchmarks in sequence: ``python -m benchmarks "2 cores, Debian 12"``.

The results go to ``benchmarks/results/README.md``. Requires root and an idle machine for about four hours.
"""

import argparse
import subprocess
import sys

BENCHMARKS = ("step_cost", "host_time", "large_heal", "goodput")

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("machine", help="description of this machine for the results page")
machine = parser.parse_args().machine
for name in BENCHMARKS:
    argv = [sys.executable, "-m", f"benchmarks.{name}", f"--keep={machine}"]
    subprocess.run(argv, check=True, timeout=5 * 3600)
