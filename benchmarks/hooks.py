"""Measure the overhead of running a torchrun job under the launcher when nothing fails.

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

from benchmarks.support.arena import Arena, wait_for
from benchmarks.support.results import keep
from launcher.run.directory import Outputs
from launcher.tools.gpu_check.script_progress import SCRIPTS_DIR

SCRIPT = SCRIPTS_DIR / "busy_train.py"
RANKS = 2
#: The layer width, batch size and steps per turn of each workload.
STEPS: Mapping[str, tuple[int, int, int]] = {"short": (8, 1, 100), "long": (512, 1024, 5)}
EXPLANATION = """\
The same two-rank script runs as a plain Slurm job (the baseline) and under `launcher submit -- torchrun …`. Both
jobs stay up and take turns, so background load, including the launcher and the guardian, affects both. Values are
the median and range of {starts} launches. The first row uses a model with 288 weights to expose the fixed cost of the
hooks per step. CPU time is the better measure there, because the ranks mostly wait for each other."""

Turn = tuple[float, float]
"""The wall time of a step and the CPU time of all ranks in it, in seconds."""


def command(folder: Path, kind: str) -> list[str]:
    return ["torchrun", "--standalone", f"--nproc-per-node={RANKS}", str(SCRIPT), str(folder), *map(str, STEPS[kind])]


def start_baseline(arena: Arena, folder: Path, kind: str) -> int:
    """Submit the command as a plain Slurm job, and return the job ID."""
    wrap = f"--wrap=srun {' '.join(command(folder, kind))}"
    return int(arena.sh("sbatch", "--parsable", "--exclusive", f"--output={folder}/log", wrap))


def start_with_launcher(arena: Arena, folder: Path, kind: str) -> int:
    """Submit the command with ``launcher submit``, and return the job ID."""
    outputs = folder / "outputs"
    arena.sh(sys.executable, "-m", "launcher", "submit", f"--outputs={outputs}", "--", *command(folder, kind))
    (run,) = Outputs(outputs).runs()
    return run.array_job_id


SYSTEMS = (start_baseline, start_with_launcher)


@contextlib.contextmanager
def running_job(arena: Arena, start: Callable[[Arena, Path, str], int], folder: Path, kind: str) -> Iterator[Path]:
    """Start a job that waits for its turns, and cancel it on exit."""
    folder.mkdir(parents=True)
    job = start(arena, folder, kind)
    try:
        yield folder
    finally:
        slurm = arena.sandbox.slurm()
        slurm.cancel(job)
        wait_for(lambda: not any(job.is_active for job in slurm.jobs(job)), "the job ends")


def run_turn(folder: Path) -> Turn:
    """Let a job run one turn, and return its measurement."""
    (folder / "go").touch()
    result_file = folder / "took"
    wait_for(result_file.exists, "the job takes its turn")
    seconds, cpu_seconds = map(float, result_file.read_text().split())
    result_file.unlink()
    return seconds, cpu_seconds


def measure(arena: Arena, root: Path, kind: str, turns: int, *, is_first: bool) -> list[list[Turn]]:
    """Start both jobs, and let them take turns. The baseline starts first if ``is_first`` is set."""
    with contextlib.ExitStack() as stack:
        folders = {}
        for start in SYSTEMS if is_first else reversed(SYSTEMS):
            folders[start] = stack.enter_context(running_job(arena, start, root / start.__name__, kind))
        for folder in folders.values():
            run_turn(folder)  # Warm up.
        results = []
        for number in range(turns):
            order = SYSTEMS if number % 2 == 0 else reversed(SYSTEMS)
            times = {system: run_turn(folders[system]) for system in order}
            results.append([times[start_baseline], times[start_with_launcher]])
        return results


def format_table(results: Sequence[Mapping[str, Any]]) -> str:
    """Format the median and range over the launches, each of which is the median of its turns."""
    lines = ["| baseline step time | with the launcher | baseline CPU time per rank | with the launcher |"]
    lines.append("|---" * 4 + "|")
    for kind in dict.fromkeys(start["kind"] for start in results):
        starts = [start["turns"] for start in results if start["kind"] == kind]
        cells = []
        for column, ranks in ((0, 1), (1, RANKS)):
            milliseconds = 1000 / ranks * median(turn[0][column] for turns in starts for turn in turns)
            ratios = [100 * (median(turn[1][column] / turn[0][column] for turn in turns) - 1) for turns in starts]
            overhead = median(ratios)
            spread = f"{min(ratios):+.1f} to {max(ratios):+.1f}"
            cells.append(
                f"{milliseconds:.2f} ms | {overhead:+.1f} % ({spread}): {overhead * milliseconds / 100:+.2f} ms"
            )
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--turns", type=int, default=10, help="turns per launch")
    parser.add_argument("--keep", default="", metavar="MACHINE", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    results = []
    with Arena(nodes=2) as arena, tempfile.TemporaryDirectory(prefix="hooks-") as root:
        for start in range(options.starts):
            for kind in STEPS:
                folder = Path(root, f"{start}-{kind}")
                turns = measure(arena, folder, kind, options.turns, is_first=start % 2 == 0)
                results.append({"kind": kind, "turns": turns})
                print(format_table(results), flush=True)

    text = f"{format_table(results)}\n\n{EXPLANATION.format(starts=options.starts)}"
    print(text)
    keep("hooks", options.keep, {"found": results}, text)


if __name__ == "__main__":
    main()
