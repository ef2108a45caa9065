"""Measure the overhead of running a torchrun job under this kit when nothing fails.

    python benchmarks/hooks.py [--starts 5] [--turns 10] [--keep MACHINE]

The same script (``busy_train.py``) runs as a plain Slurm job and under ``launcher submit -- torchrun``. Both
jobs stay up and alternate every few seconds, so background load affects both. Requires root.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.support.arena import Arena, keep, until
from launcher.run import Outputs
from launcher.tools.gpu_check.script_progress import SCRIPTS_DIR

SCRIPT = SCRIPTS_DIR / "busy_train.py"
RANKS = 2
#: Width of the layers, rows of a batch, and steps in a turn.
STEPS: Mapping[str, tuple[int, int, int]] = {"short": (8, 1, 100), "long": (512, 1024, 5)}
EXPLANATION = """\
The same two-rank script runs as a plain Slurm job (the baseline) and under `launcher submit -- torchrun …`. Both
jobs stay up and take turns, so background load, including the launcher and the guardian, affects both. Values are
the median and range of {starts} launches. The first row uses a model with 288 weights to expose the fixed cost of the
hooks per step. CPU time is the better measure there, because the ranks mostly wait for each other."""

Turn = tuple[float, float]
"""Seconds of a step, and seconds of processor time of all ranks in it."""


def command(folder: Path, kind: str) -> list[str]:
    return ["torchrun", "--standalone", f"--nproc-per-node={RANKS}", str(SCRIPT), str(folder), *map(str, STEPS[kind])]


def usual(arena: Arena, folder: Path, kind: str) -> int:
    """Start a job without this kit; returns its number."""
    wrap = f"--wrap=srun {' '.join(command(folder, kind))}"
    return int(arena.sh("sbatch", "--parsable", "--exclusive", f"--output={folder}/log", wrap))


def kit(arena: Arena, folder: Path, kind: str) -> int:
    """Start the same command with ``launcher submit``."""
    outputs = folder / "outputs"
    arena.sh(sys.executable, "-m", "launcher", "submit", f"--outputs={outputs}", "--", *command(folder, kind))
    (run,) = Outputs(outputs).runs()
    return run.array_job_id


SYSTEMS = (usual, kit)


@contextlib.contextmanager
def training(arena: Arena, start: Callable[[Arena, Path, str], int], folder: Path, kind: str) -> Iterator[Path]:
    """A job that waits for its turns."""
    folder.mkdir(parents=True)
    job = start(arena, folder, kind)
    try:
        yield folder
    finally:
        slurm = arena.sandbox.slurm()
        slurm.cancel(job)
        until(lambda: not any(job.is_active for job in slurm.jobs(job)), "the job ends")


def take(folder: Path) -> Turn:
    """Have a job take its turn."""
    (folder / "go").touch()
    took = folder / "took"
    until(took.exists, "the job takes its turn")
    seconds, processor = map(float, took.read_text().split())
    took.unlink()
    return seconds, processor


def measure(arena: Arena, place: Path, kind: str, turns: int, *, is_first: bool) -> list[list[Turn]]:
    """Start both jobs, and let them take turns.

    Args:
        is_first: whether the job without this kit starts first.
    """
    with contextlib.ExitStack() as stack:
        folders = {}
        for start in SYSTEMS if is_first else reversed(SYSTEMS):
            folders[start] = stack.enter_context(training(arena, start, place / start.__name__, kind))
        for folder in folders.values():
            take(folder)  # the first one does not count
        found = []
        for number in range(turns):
            order = SYSTEMS if number % 2 == 0 else reversed(SYSTEMS)
            took = {system: take(folders[system]) for system in order}
            found.append([took[usual], took[kit]])
        return found


def table(found: Sequence[Mapping[str, Any]]) -> str:
    """Of each start counts the median of its turns. The table has the median of the starts, with the least and the
    most."""
    lines = ["| baseline step time | with the launcher | baseline CPU time per rank | with the launcher |"]
    lines.append("|---" * 4 + "|")
    for kind in dict.fromkeys(start["kind"] for start in found):
        starts = [start["turns"] for start in found if start["kind"] == kind]
        cells = []
        for what, ranks in ((0, 1), (1, RANKS)):
            milliseconds = 1000 / ranks * median(turn[0][what] for turns in starts for turn in turns)
            ratios = [100 * (median(turn[1][what] / turn[0][what] for turn in turns) - 1) for turns in starts]
            more = median(ratios)
            spread = f"{min(ratios):+.1f} to {max(ratios):+.1f}"
            cells.append(f"{milliseconds:.2f} ms | {more:+.1f} % ({spread}): {more * milliseconds / 100:+.2f} ms")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--turns", type=int, default=10, help="turns per launch")
    parser.add_argument("--keep", default="", metavar="MACHINE", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    found = []
    with Arena(nodes=2) as arena, tempfile.TemporaryDirectory(prefix="hooks-") as place:
        for start in range(options.starts):
            for kind in STEPS:
                folder = Path(place, f"{start}-{kind}")
                turns = measure(arena, folder, kind, options.turns, is_first=start % 2 == 0)
                found.append({"kind": kind, "turns": turns})
                print(table(found), flush=True)

    text = f"{table(found)}\n\n{EXPLANATION.format(starts=options.starts)}"
    print(text)
    keep("hooks", options.keep, {"found": found}, text)


if __name__ == "__main__":
    main()
