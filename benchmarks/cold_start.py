"""Measure what one node reads from the shared file system when it starts with a cold cache.

    python benchmarks/cold_start.py [--keep MACHINE]

The clone, including its environment and the run directory, is remounted with bindfs so that its caches are empty, and
strace counts the file system requests. Requires root, bindfs and strace; takes a few minutes.
"""

from __future__ import annotations

import argparse
import importlib
import os
import re
import subprocess
import sys
import tempfile
from itertools import count
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).parent.parent
sys.path.insert(0, str(REPOSITORY))

STEPS = 3
TORCHRUN = [f"{sys.prefix}/bin/torchrun", "--nproc-per-node=2", "benchmarks/cold_start.py"]
SUBMIT = ["submit", "--cluster=local", "--replicas=1", "--device=cpu"]
STARTS = {
    "`torchrun`": TORCHRUN,
    "this kit, with the same command": [*SUBMIT, "--", *TORCHRUN],
    "this kit's trainer": [*SUBMIT, "configs/debug-cpu.toml", "--", f"--training.steps={STEPS}"],
}
#: Runs a command for which the clone is mounted anew: TRACE CLONE COMMAND …
MOUNTED = """
trace=$1 clone=$2; shift 2
strace -f -qq -o "$trace" -e trace=openat,lstat,pread64 bindfs -f -o kernel_cache "$clone" "$clone" &
until mountpoint -q "$clone"; do sleep 0.1; done
trap 'cd /; umount -l "$clone"' EXIT
cd "$clone" && "$@"
"""


def cold(trace: str, command: list[str]) -> list[str]:
    return ["unshare", "--mount", "bash", "-c", MOUNTED, "bash", trace, str(REPOSITORY), *command]


def submit(trace: str, flags: list[str]) -> None:
    """As `launcher submit`: only the replica group gets empty caches."""
    from launcher.cli import main

    local: Any = importlib.import_module("launcher.jobs.local")
    bound = local.bound
    local.bound = lambda command: bound(cold(trace, command))
    sys.argv = ["launcher", *flags]
    main()


def train() -> None:
    """A few steps of an ordinary script."""
    from launcher.train.gpu_workloads import plain_train

    steps = count(1)
    with tempfile.TemporaryDirectory() as folder:
        sys.argv[1:] = [folder]
        plain_train.main(lambda: sys.exit() if next(steps) == STEPS else None)


def measure(command: list[str]) -> tuple[int, int, float]:
    """Files and folders that were read, names that were looked for, and MB."""
    with tempfile.TemporaryDirectory() as folder:
        trace = f"{folder}/trace"
        argv = cold(trace, command)
        if command[0] == "submit":
            argv = [sys.executable, __file__, "--submit", trace, *command]
        subprocess.run(argv, cwd=REPOSITORY, check=True, timeout=900, stdout=subprocess.DEVNULL)
        text = Path(trace).read_text()
    opened, looked_for = (set(re.findall(rf'{call}\([^"\n]*"([^"]+)"', text)) for call in ("openat", "lstat"))
    read = sum(map(int, re.findall(r"pread64.* = (\d+)$", text, re.MULTILINE)))
    return len(opened), len(looked_for), read / 1e6


def main() -> None:
    from benchmarks.arena import keep
    from launcher.data.assets import debug

    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    debug.build_debug_corpus(REPOSITORY / "outputs")
    found = {}
    rows = ["| command | MB read | files and directories opened | paths looked up |", "|---|---|---|---|"]
    for name, command in STARTS.items():
        found[name] = files, names, megabytes = measure(command)
        rows.append(f"| {name} | {megabytes:,.0f} | {files:,} | {names:,} |")
        print(rows[-1], flush=True)
    rows += [
        "",
        (
            f"Reads by one node with a cold cache, from startup until a tiny model with two ranks completes {STEPS} "
            "steps. The shared file system holds the clone, its environment and the run directory; Python itself is"
            " on the node. This is the CPU build of torch, and the GPU build is much larger. Starting 64 nodes at "
            "once reads 64 times as much."
        ),
    ]
    text = "\n".join(rows)
    keep("cold_start", options.keep, {"files_names_megabytes": found}, text)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train()
    elif sys.argv[1:2] == ["--submit"]:
        submit(sys.argv[2], sys.argv[3:])
    else:
        main()
