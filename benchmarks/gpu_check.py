"""Run `launcher gpu-check` on this machine, in the root of the clone: ``python -m benchmarks.gpu_check [OPTION…]``."""

import os
import sys
from pathlib import Path

from launcher.cli import main as cli

if __name__ == "__main__":
    os.chdir(Path(__file__).parents[1])
    sys.argv[1:1] = ["gpu-check", "--cluster=local"]
    cli.main()
