"""The systems that ``goodput.py`` compares: how to start each, inject failures and read its commits."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import psutil

from benchmarks.arena import REPOSITORY, Arena, Training, until
from benchmarks.goodput_account import Commit, useful
from benchmarks.recovery import KIT, OF_TITAN, TITANS_TRAINER
from benchmarks.titan import Titan, titan
from launcher.common.errors import KitError

#: Seconds for which a lost node stays away, and the lighthouse.
NODE_AWAY, LIGHTHOUSE_AWAY = 20.0, 10.0
#: Seconds after which a step that is committed once more was trained once more.
AGAIN_SECONDS = 3.0
CLASSIC = "llama3.1-8b-pretraining.sh"
#: The kit's recovery switched off. (The relay between a replica group and the lighthouse stays.)
PLAIN = {
    "TFT_QUORUM_EACH_STEP": "1",
    "TFT_RESTARTS": "0",
    "TFT_REQUEUES": "0",
    "TORCHFT_QUORUM_RETRIES": "0",
    "TORCHFT_QUORUM_TIMEOUT_SEC": "60",
    "TORCHFT_TIMEOUT_SEC": "60",
    "TORCHFT_CONNECT_TIMEOUT_SEC": "60",
}


class Contest:
    """One training that goes on."""

    groups = 0

    def __init__(self, arena: Arena, folder: Path, job: int, variable: str) -> None:
        """``variable`` of a rank's environment says which victim it is."""
        self.arena = arena
        self.folder = folder
        self.job = job
        self._variable = variable
        self._timers: list[threading.Timer] = []
        self.outage: Callable[[], None] | None = None
        """Takes the lighthouse away for `LIGHTHOUSE_AWAY` seconds; None without one."""

    def commits(self) -> list[Commit]:
        """All group steps that counted, also those that were lost again."""
        found = []
        for path in self.folder.glob("*.events.jsonl"):
            for line in path.read_text().splitlines():
                if '"kind":"commit"' in line and '"committed":true' in line:
                    event = json.loads(line)
                    found.append(Commit(event["t"], event["step"], event["replica"]))
        return found

    def done(self, begin: float, end: float) -> int:
        """Group steps of a window that count. A step has the same samples whichever groups took part,
        so it counts for all of them. Without checkpoints all that was committed counts, also where every
        group was lost at once and the training began anew: as if it had just been saved, at no cost.
        (The report says how often that was.)"""
        steps = 0
        last = dict[int, float]()
        for commit in sorted(self.commits()):
            if commit.t - last.get(commit.step, float("-inf")) > AGAIN_SECONDS:
                steps += begin < commit.t <= end
            last[commit.step] = commit.t
        return self.groups * steps

    def kill(self, victim: int) -> bool:
        """Kill the rank of one group, if there is one just now."""
        with contextlib.suppress(psutil.Error):
            for process in self._ranks(victim):
                process.kill()
                return True
        return False

    def _ranks(self, victim: int) -> Iterator[psutil.Process]:
        """The rank that trains (others may wait beside it)."""
        pids = [
            event["pid"]
            for path in self.folder.glob(f"*_{victim}.events.jsonl")
            for event in map(json.loads, path.read_text().splitlines())
            if event["kind"] == "start"
        ]
        for process in self._processes(victim):
            if pids and process.pid == pids[-1]:
                yield process

    def lose_node(self, victim: int) -> bool:
        """Take the node of one group down, for a while."""
        for process in self._processes(victim):
            with contextlib.suppress(psutil.Error, KitError):
                node = process.environ().get("SLURMD_NODENAME", "")
                slurm = self.arena.sandbox.slurm()
                slurm.set_node_state(node, "DOWN", "benchmark")
                timer = threading.Timer(NODE_AWAY, self._give_back, (node,))
                timer.start()
                self._timers.append(timer)
                return True
        return False

    def close(self) -> None:
        for timer in self._timers:
            timer.cancel()
        for node in self.arena.sandbox.slurm().nodes():
            if not node.is_up:
                self._give_back(node.name)

    def _give_back(self, node: str) -> None:
        with contextlib.suppress(KitError):
            self.arena.sandbox.slurm().set_node_state(node, "RESUME")

    def _name(self, victim: int) -> str:
        """What the variable says of a victim."""
        return str(victim)

    def _processes(self, victim: int) -> Iterator[psutil.Process]:
        conf = str(self.arena.sandbox.conf)
        name = self._name(victim)
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                env = process.environ()
                if env.get("SLURM_CONF") == conf and env.get(self._variable) == name:
                    yield process


class ClassicContest(Contest):
    """A classic job: every step of it is a step of all its nodes."""

    nodes = 0

    def _name(self, victim: int) -> str:
        slurm = self.arena.sandbox.slurm()
        (job,) = slurm.jobs(self.job)
        return slurm.hostnames(job.node)[victim] if job.node else ""

    def _ranks(self, victim: int) -> Iterator[psutil.Process]:
        for process in self._processes(victim):
            with contextlib.suppress(psutil.Error):
                parent = process.parent()  # ranks are forked from the one with the imports
                if parent is not None and "forkserver" in " ".join(parent.cmdline()):
                    yield process

    def done(self, begin: float, end: float) -> int:
        commits = self.commits()
        return useful(commits, end) - useful(commits, begin)

    def commits(self) -> list[Commit]:
        found = []
        for path in self.folder.glob("classic.events.jsonl"):
            for line in path.read_text().splitlines():
                if '"kind":"metrics"' in line:
                    event = json.loads(line)
                    found += [Commit(event["t"], event["step"], node) for node in range(self.nodes)]
        return found


class TitanContest(Contest):
    """torchtitan's own trainer. Each group has its own samples, so a step counts for those that took part."""

    def __init__(self, run: Titan, groups: int, folder: Path) -> None:
        super().__init__(run.arena, folder, 0, "SLURM_ARRAY_TASK_ID")
        self._run = run
        self.groups = groups
        self.outage = lambda: run.hold_lighthouse(LIGHTHOUSE_AWAY)

    def _ranks(self, victim: int) -> Iterator[psutil.Process]:
        with contextlib.suppress(StopIteration):
            yield self._run.rank(victim)

    def commits(self) -> list[Commit]:
        return [
            Commit(t, step, group)
            for group in range(self.groups)
            for t, _, step, committed in self._run.steps(group)
            if committed
        ]

    def done(self, begin: float, end: float) -> int:
        return sum(begin < commit.t <= end for commit in self.commits())


System = Callable[[Arena, int, Mapping[str, str], str], contextlib.AbstractContextManager[Contest]]


@contextlib.contextmanager
def _of(training: Training, arena: Arena, groups: int) -> Iterator[Contest]:
    contest = Contest(arena, training.dir.path, training.dir.manifest().array_job_id,
                      "SLURM_ARRAY_TASK_ID")  # fmt: skip
    contest.groups = groups
    try:
        training.full(groups)
        yield contest
    finally:
        contest.close()


@contextlib.contextmanager
def kit(arena: Arena, groups: int, settings: Mapping[str, str], flags: str) -> Iterator[Contest]:
    """(a) This kit, as it is."""
    env = {**KIT, **settings, "TFT_EXTRA_ARGS": flags}
    with arena.lighthouse(), arena.run(groups, env) as training, _of(training, arena, groups) as contest:
        contest.outage = lambda: training.hold_lighthouse(LIGHTHOUSE_AWAY)
        yield contest


def kit_with_titans_trainer(
    arena: Arena, groups: int, settings: Mapping[str, str], flags: str
) -> contextlib.AbstractContextManager[Contest]:
    """(b) This kit with the trainer of torchtitan."""
    return kit(arena, groups, {**settings, **TITANS_TRAINER}, flags)


def bare_start(arena: Arena, settings: Mapping[str, str]) -> float:
    """Seconds from a launch to the first commit of a group that nobody waits for."""
    with arena.lighthouse("--no-act"), arena.run(1, {**PLAIN, **settings}) as training:
        training.full(1, 1)
        lines = [json.loads(x) for x in training.dir.events(0).read_text().splitlines()]
        launch = next(e["t"] for e in lines if e["kind"] == "launch")
        first = next(e["t"] for e in lines if e["kind"] == "commit" and e["committed"])
        return float(first - launch)


@contextlib.contextmanager
def titans_own(arena: Arena, groups: int, settings: Mapping[str, str], flags: str) -> Iterator[Contest]:
    """(c) torchtitan's own trainer with torchft, as its authors describe it. The flags of this kit's trainer are not
    for it."""
    pace = float(settings["TFT_MIN_STEP_SECONDS"])
    with (
        tempfile.TemporaryDirectory(prefix="titan-") as folder,
        titan(arena, groups, Path(folder), OF_TITAN, pace) as run,
    ):
        run.full()
        contest = TitanContest(run, groups, Path(folder))
        try:
            yield contest
        finally:
            contest.close()


@contextlib.contextmanager
def classic(arena: Arena, groups: int, settings: Mapping[str, str], flags: str) -> Iterator[Contest]:
    """(d) One job over all nodes, with checkpoints; what fails is started again at once, in the
    same allocation, and a lost node is Slurm's to requeue."""
    command = f"until bash {CLASSIC}; do sleep 1; done"
    sbatch = ["sbatch", "--parsable", f"--nodes={groups}", "--ntasks-per-node=1", "--exclusive"]
    sbatch += ["--gpus-per-node=8", "--requeue", "--open-mode=append"]
    sbatch += [f"--{kind}=outputs/torchft/.slurm/classic-%j.{kind[:3]}" for kind in ("output", "error")]
    job = int(arena.sh(*sbatch, f"--wrap={command}", env={**settings, "TFT_EXTRA_ARGS": flags}))

    folder = REPOSITORY / "outputs" / "classic" / str(job)
    contest = ClassicContest(arena, folder, job, "SLURMD_NODENAME")
    contest.nodes = groups
    slurm = arena.sandbox.slurm()
    try:
        until(lambda: len({c.step for c in contest.commits()}) > 8, "the classic job trains")
        yield contest
    finally:
        slurm.cancel(job)
        until(lambda: not any(j.is_active for j in slurm.jobs(job)), "the classic job ends")
        contest.close()
        time.sleep(1)
        shutil.rmtree(folder, ignore_errors=True)
