"""Compare the recovery times of replica groups under this kit and under torchtitan's own trainer with torchft.

    python benchmarks/recovery.py [--runs 5] [--failures …] [--systems …] [--keep MACHINE]

Each system trains the same model in a sandbox on this machine. The failures are real, and the times come from the
groups' commits. ``--keep`` updates the measured cells and preserves the rest of the tables. Requires root and an idle
machine for about an hour.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Protocol

sys.path.insert(0, str(Path(__file__).parent.parent))


import psutil

from benchmarks.arena import RESULTS, Arena, Training, keep, until
from benchmarks.titan import MODEL, RANKS, titan
from launcher.train.injected_faults import HANG

#: As many failures as a benchmark likes to make.
KIT = {"TFT_RESTARTS": "1000", "TFT_REQUEUES": "1000"}
#: Steps of about this length, as on a GPU: the survivors' pauses stand out.
STEP_SECONDS = 0.2
PACE = {"TFT_MIN_STEP_SECONDS": f"{STEP_SECONDS}"}
#: The same micro-batches as those of torchtitan.
SAME = {
    "TFT_RANKS_PER_NODE": f"{RANKS}",
    "TFT_EXTRA_ARGS": f"--training.steps=1000000 --training.global_batch_size={2 * RANKS} {' '.join(MODEL)}",
}
#: Has this kit run the trainer of torchtitan.
TITANS_TRAINER = {"TFT_TRAINER": "torchtitan"}
OF_TITAN = ("--training.seq_len=128", "--training.local_batch_size=1")
#: Seconds of training between two failures: the ranks for the next start wait by then.
REST = 10.0
#: Seconds after which a system does not come back any more.
MOST = 400.0
EXPLANATION = f"""\
Two replica groups with {RANKS} ranks each train the same tiny model, and one group or the lighthouse fails. Cells show
the median, range and number of runs.

- **The baseline is untuned.** Its timeouts are at their defaults, so it uses a 5 s heartbeat timeout, while this kit
  uses 1.5 s. That difference accounts for the gap in the survivor's pause after a killed process or a lost node.
- The lost node is marked `DOWN` with `scontrol`, so Slurm detects the failure immediately. This does not measure a
  silent failure such as a power loss. Slurm's requeue delay is 121 s, as on most clusters; this kit shortens it.
- The baseline is torchtitan 0.2.2 with torchft. It runs `torchtitan.experiments.ft.train` in a Slurm job array under
  `torchrun --max_restarts=10` with `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`, and `torchft_lighthouse --min_replicas 1
  --quorum_tick_ms 100 --join_timeout_ms 10000`, following [its guide][guide]. A loop resubmits missing groups every
  ten seconds, as in [torchft's Slurm example][slurm].
- To run on CPUs, the baseline is patched to use gloo instead of NCCL, float32, and FSDP reductions that gloo supports,
  and to skip GPU memory metrics (`benchmarks/titan_on_cpu.py`).

[guide]: https://github.com/pytorch/torchtitan/blob/v0.2.2/torchtitan/experiments/ft/torchft.md
[slurm]: https://github.com/meta-pytorch/torchft/tree/main/torchft/examples/slurm"""


class Run(Protocol):
    """Two replica groups that train."""

    arena: Arena

    def full(self) -> None:
        """Wait until both have made some more steps."""

    def commits(self, group: int) -> list[tuple[float, bool]]:
        """When the group has tried to commit, and whether it succeeded."""

    def came_back(self, group: int, since: float) -> float | None:
        """When a later start of the group has committed its first step."""

    def rank(self, group: int) -> psutil.Process: ...

    def node(self, group: int) -> str: ...

    def hold_lighthouse(self, seconds: float) -> None: ...


class OfKit:
    """Failures in a run of this kit."""

    def __init__(self, training: Training) -> None:
        self.arena = training.arena
        self.training = training
        self.commits = training.commits
        self.rank = training.rank
        self.hold_lighthouse = training.hold_lighthouse

    def full(self) -> None:
        self.training.full(2)
        ledger = self.training.state.weights
        if ledger.first_mismatch:
            raise SystemExit(f"weights differ: step and rank {ledger.first_mismatch}")

    def came_back(self, group: int, since: float) -> float | None:
        # Slurm ends the group of a lost node a moment later: until then it commits.
        launched = self.training.state.groups[group].latest_attempt.launched_at
        if launched is None or launched < since:
            return None
        return next((t for t, committed in self.commits(group) if committed and t > launched), None)

    def node(self, group: int) -> str:
        return self.training.state.groups[group].host


@dataclass
class Result:
    """What one kind of failure cost a system."""

    stall: list[float] = field(default_factory=list)
    """Longest time between two commits of the other group, seconds."""
    full: list[float] = field(default_factory=list)
    """From the failure to the first commit of the group that was lost, seconds."""
    died: int = 0
    """Failures after which the other group ended, too."""
    lost: int = 0
    """Failures after which nobody came back in time."""


# -- the failures ----------------------------------------------------------------------------

Inject = Callable[[Run], None]


def kill(run: Run) -> None:
    run.rank(1).kill()


def hang(run: Run) -> None:
    run.rank(1).send_signal(HANG)


def node_down(run: Run) -> None:
    run.arena.sandbox.slurm().set_node_state(run.node(1), "DOWN", "benchmark")


def give_back_nodes(arena: Arena) -> None:
    slurm = arena.sandbox.slurm()
    for node in slurm.nodes():
        if not node.is_up:
            slurm.set_node_state(node.name, "RESUME")


def cut(run: Run) -> None:
    run.arena.sandbox.disconnect_node(run.node(1))


def outage(seconds: float) -> Inject:
    return lambda run: run.hold_lighthouse(seconds)


def measure(run: Run, inject: Inject, result: Result, *, loses_group: bool = True) -> None:
    """One failure, and what it cost."""
    run.full()
    time.sleep(REST)
    survivor = run.rank(0)
    t = time.time()
    inject(run)
    after = time.time()

    def goes_on() -> bool:
        groups = (0,) if loses_group else (0, 1)
        is_back = not loses_group or run.came_back(1, t) is not None
        return is_back and all(any(when > after + 1 and ok for when, ok in run.commits(group)[-5:]) for group in groups)

    try:
        until(goes_on, "both groups train again", MOST)
    except TimeoutError:
        result.lost += 1
        return

    times = [when for when, committed in run.commits(0) if committed]
    result.stall.append(max(b - a for a, b in itertools.pairwise(times) if b > t))
    if loses_group and (back := run.came_back(1, t)):
        result.full.append(back - t)
    result.died += not survivor.is_running()
    give_back_nodes(run.arena)


# -- the systems -----------------------------------------------------------------------------


@contextmanager
def kit(arena: Arena, *flags: str, **settings: str) -> Iterator[Run]:
    with arena.lighthouse(*flags), arena.run(2, {**KIT, **PACE, **SAME, **settings}) as training:
        yield OfKit(training)


def kit_with_titans_trainer(arena: Arena) -> AbstractContextManager[Run]:
    return kit(arena, **TITANS_TRAINER)


@contextmanager
def torchtitan(arena: Arena) -> Iterator[Run]:
    with (
        tempfile.TemporaryDirectory(prefix="titan-") as folder,
        titan(arena, 2, Path(folder), OF_TITAN, STEP_SECONDS) as run,
    ):
        yield run


def network_cut(runs: int) -> Result:
    """A node is cut off; its task starts elsewhere; the network is healed with the old copy alive."""
    result = Result()
    for _ in range(runs):
        with Arena(nodes=3, network=True) as arena, kit(arena) as run:
            run.full()
            node = run.node(1)
            measure(run, cut, result)
            arena.sandbox.reconnect_node(node)
            time.sleep(25)
            run.full()
    return result


@dataclass(frozen=True)
class Scene:
    """A kind of failure."""

    name: str
    inject: Inject
    share: float = 1.0
    """Of all runs, for what takes long."""
    flags: tuple[str, ...] = ()
    """Of this kit's lighthouse. Other systems are left out then."""
    loses_group: bool = True


SCENES = {
    scene.name: scene
    for scene in (
        Scene("a process is killed", kill),
        Scene("a process is killed, fast", kill, flags=("--heartbeat-timeout-ms=600",)),
        Scene("a node is lost", node_down, 0.6),
        Scene("a process hangs", hang, 0.6),
        Scene("the lighthouse is away for 2 s", outage(2), 0.6, loses_group=False),
        Scene("the lighthouse is away for 10 s", outage(10), 0.6, loses_group=False),
        Scene("the lighthouse is away for 60 s", outage(60), 0.2, loses_group=False),
    )
}
CUT = "a node is cut off, and comes back"
FAILURES = (*SCENES, CUT)
#: Row labels for the page. The keys are `--failures` values, and are stored in the results.
LABELS = {
    "a process is killed": "process killed",
    "a process is killed, fast": "process killed, 0.6 s heartbeat timeout",
    "a node is lost": "node marked down with `scontrol`",
    "a process hangs": "process hung",
    **{f"the lighthouse is away for {seconds} s": f"lighthouse down for {seconds} s" for seconds in (2, 10, 60)},
    CUT: "node disconnected, then reconnected",
}
SYSTEMS: Mapping[str, Callable[..., AbstractContextManager[Run]]] = {
    "this kit": kit,
    "this kit, `--trainer torchtitan`": kit_with_titans_trainer,
    "torchtitan with torchft": torchtitan,
}
Found = dict[tuple[str, str], Result]
"""By failure and system."""


def fail(arena: Arena, scene: Scene, system: str, runs: int) -> Result:
    """So many failures of one run."""
    result = Result()
    with SYSTEMS[system](arena, *scene.flags) as run:
        for _ in range(max(1, round(runs * scene.share))):
            measure(run, scene.inject, result, loses_group=scene.loses_group)
    return result


# -- the page --------------------------------------------------------------------------------


def cell(values: Sequence[float]) -> str:
    if not values:
        return "-"
    if len(values) == 1:
        return f"{values[0]:.1f} s (1 run)"
    low, high = f"{min(values):.1f}", f"{max(values):.1f}"
    spread = f"{low} to {high}, " if low != high else ""
    return f"{statistics.median(values):.1f} s ({spread}{len(values)} runs)"


def stall(result: Result) -> str:
    """Format the surviving group's pause as a table cell."""
    times = len(result.stall) + result.lost
    words = [cell(result.stall)] if result.stall else []
    if result.died:
        words.append("the survivor also exited" + (f" in {result.died} of {times} runs" if times > 1 else ""))
    if result.lost:
        words.append(f"no step within {MOST:.0f} s in {result.lost} of {times} runs")
    return "; ".join(words)


def table(found: Found, words: Callable[[Result], str]) -> str:
    rows = [["", *SYSTEMS], ["---"] * (1 + len(SYSTEMS))]
    for failure in FAILURES:
        results = [found.get((failure, system)) for system in SYSTEMS]
        cells = ["-" if result is None else words(result) for result in results]
        if {*cells} != {"-"}:
            rows.append([LABELS[failure], *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def page(found: Found) -> str:
    stalls, returns = table(found, stall), table(found, lambda result: cell(result.full))
    return (
        f"Pause of the surviving group:\n\n{stalls}\n\nTime until the lost group rejoins:\n\n{returns}\n\n{EXPLANATION}"
    )


def measured_before() -> Found:
    """What the file of the results has."""
    turns = json.loads((RESULTS / "recovery.json").read_text())["found"]
    return {(turn.pop("failure"), turn.pop("system")): Result(**turn) for turn in turns}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--failures", nargs="+", choices=FAILURES, default=list(FAILURES))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=[*SYSTEMS])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    found = measured_before()
    with Arena() as arena:
        for scene in (SCENES[name] for name in options.failures if name != CUT):
            for system in options.systems:
                if scene.flags and SYSTEMS[system] is not kit:
                    continue
                found[scene.name, system] = result = fail(arena, scene, system, options.runs)
                print(scene.name, system, result, flush=True)
    for system in options.systems:
        if CUT in options.failures and SYSTEMS[system] is kit:
            found[CUT, system] = network_cut(min(3, options.runs))

    text = page(found)
    print(text)
    data = [{"failure": failure, "system": system, **asdict(result)} for (failure, system), result in found.items()]
    keep("recovery", options.keep, {"found": data}, text)


if __name__ == "__main__":
    main()
