"""A run on the sandbox's Slurm that goes on while things happen to it."""

from __future__ import annotations

import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import psutil
import pytest

from launcher.monitor.state.incidents import Incident
from launcher.monitor.state.run_state import RunState
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.tools.sandbox import Sandbox
from tests.support.processes import rank_of
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

SCRIPT = "llama3.1-8b-pretraining-torchft.sh"
PORT = "29631"


class Training:
    """``groups``: how many replica groups it has."""

    def __init__(self, workspace: Workspace, sandbox: Sandbox, run: RunDir, groups: int) -> None:
        self.workspace, self.sandbox, self.run, self.groups = workspace, sandbox, run, groups
        eventually(run.manifest_path.is_file, 90, "the run starts")
        self.watcher = Watcher.for_run(run, sandbox.slurm())

    @property
    def state(self) -> RunState:
        self.watcher.poll()
        return self.watcher.state

    @property
    def failed_commits(self) -> int:
        return sum(group.failed_commits for group in self.state.groups.values())

    def full(self) -> None:
        """Wait until all groups are in the quorum, and go on a few steps."""
        eventually(lambda: len(self.state.members) == self.groups, 90, "all are in the quorum")
        at = self.state.step
        eventually(lambda: min(self.state.groups[each].step for each in range(self.groups)) > at + 2, 60, "all go on")

    def rank(self, replica: int, node: int = 0) -> psutil.Process:
        return rank_of(self.run, replica, node)

    def after(self, happening: Callable[[], object], replica: int = 1) -> Incident:
        """Let something happen to one of the groups, and wait until it is back; its incident."""
        self.full()
        before = len([i for i in self.state.incidents if i.replica == replica])
        happening()

        def back() -> list[Incident]:
            found = [i for i in self.state.incidents if i.replica == replica][before:]
            return [i for i in found if i.recovered_at is not None]

        eventually(back, 120, "the lost group is back")
        (incident,) = back()
        weights = self.state.weights
        eventually(lambda: self.state.weights.compared > incident.comparisons_at_recovery + 2, 60, "compared")
        assert not weights.first_mismatch
        return incident


def submitted(cluster: Workspace, *words: str) -> int:
    """Array job id of what `launcher submit` has submitted."""
    said = cluster.launcher("submit", *words)
    found = re.search(r"^run tft-(\d+): ", said, re.M)
    assert found is not None, said
    return int(found[1])


@contextlib.contextmanager
def running_lighthouse(cluster: Workspace, port: str, **variables: str) -> Iterator[Workspace]:
    """Run a lighthouse on ``port``, and yield a workspace that uses it and has the additional ``variables``."""
    shell = cluster.having({"TFT_LIGHTHOUSE_PORT": port, "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}", **variables})
    shell.launcher("lighthouse", "up", "--detach")
    try:
        yield shell
    finally:
        shell.launcher("lighthouse", "down")


@pytest.fixture
def shell(cluster: Workspace) -> Iterator[Workspace]:
    """A shell with a lighthouse, for runs that the job scripts start."""
    with running_lighthouse(cluster, PORT, TFT_MIN_STEP_SECONDS="0.3", TFT_EXTRA_ARGS="--training.steps 5000") as shell:
        yield shell


@contextlib.contextmanager
def training(cluster: Workspace, sandbox: Sandbox, tasks: int = 2, submit: Sequence[str] = ()) -> Iterator[Training]:
    """``submit``: the run is submitted by `launcher submit`, with those words."""
    if submit:
        job = submitted(cluster, "configs/debug-cpu.toml", f"--replicas={tasks}", *submit)
    else:
        job = int(cluster.sh("sbatch", "--parsable", f"--array=0-{tasks - 1}", SCRIPT))
    going = Training(cluster, sandbox, cluster.outputs.run_for_array(job), tasks)
    try:
        with going.watcher:
            yield going
    finally:
        sandbox.slurm().cancel(job)
        eventually(lambda: not any(j.is_active for j in sandbox.slurm().jobs(job)), 60, "it ends")


def results(run: RunDir) -> dict[str, dict[int, set[object]]]:
    """Hashes of the weights and losses by step, as all replica groups have recorded them."""
    found: dict[str, dict[int, set[object]]] = {"hash": defaultdict(set), "loss": defaultdict(set)}
    for path in run.path.glob("*.events.jsonl"):
        whole_lines = path.read_text().rpartition("\n")[0]
        for event in map(json.loads, whole_lines.splitlines()):
            for key, steps in found.items():
                if event.get("kind") in ("weights", "metrics") and key in event:
                    steps[event["step"]].add(event[key])
    return found


def check_equal(found: RunDir, expected: RunDir) -> int:
    """Check that all groups of a run had the weights and losses of the other run, at every step.

    Returns:
        Steps that are done.
    """
    last, usual = 0, results(expected)
    for key, steps in results(found).items():
        last = max(steps)
        missing = set(range(1, last + 1)) - set(steps)
        # A hash is written one step later. If all groups are lost before that, nobody says it.
        assert len(missing) <= (key == "hash"), missing
        assert all(len(values) == 1 for values in steps.values()), "all groups say the same"
        assert steps == {step: usual[key][step] for step in steps}
    return last
