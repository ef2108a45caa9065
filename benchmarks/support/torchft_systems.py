"""The ways to train replica groups that the recovery and goodput benchmarks compare.

The baseline follows the upstream guides:

- the trainer: https://github.com/pytorch/torchtitan/blob/v0.2.2/torchtitan/experiments/ft/torchft.md
- the lighthouse, and a loop that resubmits missing groups:
  https://github.com/meta-pytorch/torchft/tree/main/torchft/examples/slurm
"""

from __future__ import annotations

import itertools
import re
import shlex
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.trials import Failure
from launcher.common.events import Event, read_events
from launcher.train.runtime.injected_faults import HANG as HANG_SIGNAL
from tests.production_cluster.cluster import Cluster
from tests.support.waiting import eventually

#: Ranks per replica group. With one rank, torchtitan 0.2.2 does not exchange gradients between the groups.
RANKS = 2
SEQUENCE_LENGTH = 128
#: The debug config shortens the launcher's default all-reduce timeout, which would flatter its recovery from a hang.
DEFAULT_TIMEOUT = "--fault_tolerance.process_group_timeout_ms=30000"
#: How long both groups train before each failure. The launcher prepares its standby ranks in that time.
REST_SECONDS = 10.0
OUTAGE_SECONDS = 10

TITAN_FLAGS = (
    "--job.dump_folder=$HOME/dump --model.name=llama3 --model.hf_assets_path=outputs/assets/debug/tokenizer "
    "--training.dataset=debug --training.local_batch_size=1 --training.mixed_precision_param=float32 "
    f"--metrics.log_freq=1 --parallelism.data_parallel_shard_degree={RANKS}"
)
TITAN_TIMEOUT_FLAGS = "--comm.train_timeout_seconds=30 --comm.init_timeout_seconds=30"
#: Without the variable, restarted ranks often fail to rendezvous on torch 2.13.
TITAN_JOB = f"""#!/bin/bash
#SBATCH --exclusive --mem=0 --no-requeue --open-mode=append
export TORCHFT_LIGHTHOUSE=http://login-0:29510 TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 {{variables}}
torchrun --max_restarts=10 --rdzv_backend=c10d --rdzv_endpoint=localhost:0 --local-ranks-filter=0 --role=rank --tee=3 \\
    --nproc_per_node={RANKS} benchmarks/titan_on_cpu.py {{workload.titan_flags}} {{flags}} \\
    --job.custom_config_module=torchtitan.components.ft.config --fault_tolerance.enable \\
    --fault_tolerance.replica_id=$1 --fault_tolerance.group_size={{workload.groups}} \\
    --fault_tolerance.process_group=gloo
"""
RESUBMIT_LOOP = """while :; do
    for group in $(seq 0 {last_group}); do
        squeue --me --noheader --states=PENDING,CONFIGURING,RUNNING --format=%j | grep -qx group-$group ||
            sbatch --job-name=group-$group --output=$HOME/$group.log ~/titan.sh $group
    done
    sleep {seconds}
done"""
#: The line that torchft's manager logs for each step.
COMMIT_LINE = re.compile(r"\[titan\] (\S+ \S+) - .*\[torchtitan_ft_\d+:(\S+)/0 - step \d+\] should_commit=True")
#: The line that it logs for each new quorum.
QUORUM_LINE = re.compile(r"\[titan\] (\S+ \S+) - .*\[torchtitan_ft_\d+:\S+/0 - step \d+\] reconfiguring for quorum_id=")
SYSTEMS_DESCRIPTION = """\
- The launcher runs as in the README: `launcher lighthouse up`, then `sbatch --array=0-1`, with its default timeouts.
  The groups train for 10 s before each failure, so the spare processes that replace failed ranks have imported torch.
  Unlike the baseline, the launcher excludes a group that is late by 4 s or five steps, whichever is longer.
- The baseline is `torchtitan.experiments.ft.train` (0.2.2) under `torchrun --max_restarts=10` with
  `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`, and `torchft_lighthouse --min_replicas 1 --quorum_tick_ms 100
  --join_timeout_ms 10000`, following [its guide][guide]. A loop resubmits missing groups, as in
  [torchft's Slurm example][slurm]. `benchmarks/titan_on_cpu.py` patches it to run on CPUs.
- The baseline uses the launcher's heartbeat timeout, 1.5 s instead of 5 s. `--comm.train_timeout_seconds` and
  `--comm.init_timeout_seconds` are the launcher's all-reduce timeout, 30 s instead of 100 s and 300 s. The baseline
  also sets `TORCHFT_QUORUM_RETRIES=20`, and its loop runs every second instead of every ten.

[guide]: https://github.com/pytorch/torchtitan/blob/v0.2.2/torchtitan/experiments/ft/torchft.md
[slurm]: https://github.com/meta-pytorch/torchft/tree/main/torchft/examples/slurm"""


@dataclass(frozen=True)
class Workload:
    """What every system in a comparison trains: a tiny model, with one sample per rank and step."""

    step_seconds: float
    """Steps are padded to this duration."""
    groups: int = 2
    module: str = "llamas"
    """The module in ``benchmarks/workloads`` that defines the model."""

    @property
    def model_flags(self) -> str:
        model = f"--experimental.custom_import=benchmarks.workloads.{self.module} --model.flavor=tiny"
        return f"{model} --training.seq_len={SEQUENCE_LENGTH} --training.steps=1000000"

    @property
    def titan_flags(self) -> str:
        """The flags for torchtitan's own program, which has no config file here."""
        return f"{self.model_flags} {TITAN_FLAGS}"


class Commit(NamedTuple):
    t: float
    attempt: object
    """Identifies the start of the replica group that committed."""


class TorchftRun(ABC):
    """A run of replica groups. Group 1 is the victim, and group 0 the survivor."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._outage_ended_at = 0.0

    @abstractmethod
    def commits(self, group: int) -> list[Commit]: ...

    @abstractmethod
    def quorum_times(self, group: int) -> list[float]:
        """Return when the group received each new quorum."""

    @abstractmethod
    def victim_node(self) -> str: ...

    @abstractmethod
    def signal_victim(self, number: int) -> None:
        """Send a signal to rank 0 of group 1."""

    @abstractmethod
    def start_lighthouse(self) -> None: ...

    @abstractmethod
    def kill_lighthouse(self) -> None: ...

    def interrupt_lighthouse(self) -> None:
        """Kill the lighthouse, and start it again after `OUTAGE_SECONDS`."""
        self.kill_lighthouse()
        time.sleep(OUTAGE_SECONDS)
        self.start_lighthouse()
        self._outage_ended_at = time.time()

    def wait_until_ready(self) -> None:
        """Wait until both groups have trained for `REST_SECONDS` since their start or an outage, and still commit."""
        now = time.time()

        def is_ready(group: int) -> bool:
            commits = self.commits(group)
            latest = [commit.t for commit in commits if commit.attempt == commits[-1].attempt]
            return bool(latest) and latest[-1] > max(now, max(latest[0], self._outage_ended_at) + REST_SECONDS)

        eventually(lambda: is_ready(0) and is_ready(1), 240, "both groups train")

    def recovered_at(self, since: float) -> float | None:
        """Return when a new start of group 1 first committed or, after a lighthouse outage, when any start did."""
        commits = self.commits(1)
        if self._outage_ended_at > since:
            return next((commit.t for commit in commits if commit.t > self._outage_ended_at), None)
        earlier = {commit.attempt for commit in commits if commit.t < since}
        return next((commit.t for commit in commits if commit.attempt not in earlier), None)

    def details(self, since: float) -> dict[str, Any]:
        """Wait for the survivor's next commit, and return its longest pause, its first new quorum and any restart."""
        now = time.time()
        eventually(lambda: self.commits(0)[-1].t > now, 240, "the survivor commits")
        pairs = [pair for pair in itertools.pairwise(self.commits(0)) if pair[1].t > since]
        return {
            "new_quorum": next((round(t - since, 2) for t in self.quorum_times(0) if t > since), None),
            "survivor_pause": round(max(after.t - before.t for before, after in pairs), 2),
            "survivor_restarted": any(after.attempt != before.attempt for before, after in pairs),
        }


class LauncherRun(TorchftRun):
    """A run of the job script, under the launcher's lighthouse and guardian."""

    def __init__(self, cluster: Cluster, workload: Workload, variables: str = "") -> None:
        """Start the lighthouse and submit the run, with further ``variables`` in its environment."""
        super().__init__(cluster)
        self.start_lighthouse()
        flags = f"{workload.model_flags} {DEFAULT_TIMEOUT} --training.global_batch_size={workload.groups * RANKS}"
        cluster.run(
            f"export TFT_CONFIG=configs/debug-cpu.toml TFT_RANKS_PER_NODE={RANKS} TFT_RESTARTS=1000 TFT_REQUEUES=1000\n"
            f"export TFT_MIN_STEP_SECONDS={workload.step_seconds} TFT_EXTRA_ARGS='{flags}' {variables}\n"
            f"sbatch --array=0-{workload.groups - 1} llama3.1-8b-pretraining-torchft.sh"
        )
        self._run = cluster.outputs.run_for_array(1)

    def _events(self, group: int, *kinds: str) -> list[Event]:
        path = self._run.events(group)
        return [event for event in read_events(path.read_bytes()) if event.kind in kinds] if path.exists() else []

    def commits(self, group: int) -> list[Commit]:
        commits, attempt = [], 0
        for event in self._events(group, "launch", "commit"):
            attempt += event.kind == "launch"
            if event.fields.get("committed"):
                commits.append(Commit(event.t, attempt))
        return commits

    def quorum_times(self, group: int) -> list[float]:
        return [event.t for event in self._events(group, "quorum")]

    def victim_node(self) -> str:
        return str(self._events(1, "launch")[-1].fields["host"])

    def signal_victim(self, number: int) -> None:
        self.cluster.run(f"kill -{number} {self._events(1, 'start')[-1].fields['pid']}", on=self.victim_node())

    def start_lighthouse(self) -> None:
        output = self.cluster.run("launcher lighthouse up --detach")
        (self._lighthouse_pid,) = re.findall(r"\(pid (\d+)\)", output)

    def kill_lighthouse(self) -> None:
        """Kill the supervisor, which would otherwise restart the lighthouse. The lighthouse exits with it."""
        self.cluster.run(f"kill -KILL {self._lighthouse_pid}")


class TitanRun(TorchftRun):
    """The baseline: torchtitan's own trainer with a stock lighthouse."""

    def __init__(self, cluster: Cluster, workload: Workload, tuned: bool) -> None:
        """Start the lighthouse and the loop that submits the groups."""
        super().__init__(cluster)
        self._tuned = tuned
        self.start_lighthouse()
        variables = f"STEP_SECONDS={workload.step_seconds} {'TORCHFT_QUORUM_RETRIES=20' if tuned else ''}"
        flags = TITAN_TIMEOUT_FLAGS if tuned else ""
        cluster.put("titan.sh", TITAN_JOB.format(workload=workload, variables=variables, flags=flags))
        loop = RESUBMIT_LOOP.format(last_group=workload.groups - 1, seconds=1 if tuned else 10)
        cluster.run(f"bash -c {shlex.quote(loop)} >~/loop.log 2>&1 &")

    def commits(self, group: int) -> list[Commit]:
        return parse_titan_commits(self.cluster.home / f"{group}.log")

    def quorum_times(self, group: int) -> list[float]:
        log = (self.cluster.home / f"{group}.log").read_text(errors="replace")
        return [parse_titan_time(t) for t in QUORUM_LINE.findall(log)]

    def victim_node(self) -> str:
        return self.cluster.root("squeue --noheader --states=RUNNING --name=group-1 --format=%N")

    def signal_victim(self, number: int) -> None:
        signal_first_rank(self.cluster, self.victim_node(), number)

    def start_lighthouse(self) -> None:
        flags = "--bind=0.0.0.0:29510 --min_replicas=1 --quorum_tick_ms=100 --join_timeout_ms=10000"
        flags += " --heartbeat_timeout_ms=1500" if self._tuned else ""
        self._lighthouse_pid = self.cluster.run(f"torchft_lighthouse {flags} >/dev/null 2>&1 & echo $!")

    def kill_lighthouse(self) -> None:
        self.cluster.run(f"kill -KILL {self._lighthouse_pid}")


def signal_first_rank(cluster: Cluster, node: str, number: int) -> None:
    """Send a signal to the first rank that torchrun started on a node."""
    ranks = [process for process in cluster.processes(node) if process.environ().get("LOCAL_RANK") == "0"]
    min(ranks, key=lambda process: process.create_time()).send_signal(number)  # Its children inherit the variable.


def parse_titan_commits(log: Path) -> list[Commit]:
    """Return the successful commits in the log of a torchtitan group."""
    lines = COMMIT_LINE.findall(log.read_text(errors="replace")) if log.exists() else []
    return [Commit(parse_titan_time(t), attempt) for t, attempt in lines]


def parse_titan_time(text: str) -> float:
    """Return the Unix time of a timestamp in the log of a torchtitan group, whose clock is set to UTC."""
    return datetime.strptime(text, "%Y-%m-%d %H:%M:%S,%f").replace(tzinfo=UTC).timestamp()


#: The baseline with the same timeouts as the launcher.
TUNED_BASELINE = "torchtitan with torchft, tuned"
#: Each function takes a cluster and a workload, and starts the run.
TORCHFT_SYSTEMS: dict[str, Callable[..., TorchftRun]] = {
    "launcher": LauncherRun,
    "launcher, `--trainer torchtitan`": partial(LauncherRun, variables="TFT_TRAINER=torchtitan"),
    "torchtitan with torchft, defaults": partial(TitanRun, tuned=False),
    TUNED_BASELINE: partial(TitanRun, tuned=True),
}
RANK_KILLED = Failure("rank killed", lambda run: run.signal_victim(9))
RANK_HUNG = Failure("rank hung", lambda run: run.signal_victim(int(HANG_SIGNAL)))
LIGHTHOUSE_OUTAGE = Failure(f"lighthouse down for {OUTAGE_SECONDS} s", TorchftRun.interrupt_lighthouse)
