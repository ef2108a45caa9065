"""The README's workflow on NFS. One run is powered off, moved, scaled, given a new lighthouse and restarted."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.nfs.cluster import NfsCluster
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import TINY_LLAMA

pytestmark = pytest.mark.timeout(2400)
WORKERS = 4
RECOVERY_TIMEOUT_SECONDS = 900
#: The guests are slow, so the default of 1.5 s would drop live groups.
LIGHTHOUSE_UP = "launcher lighthouse up --detach --name nfs --heartbeat-timeout-ms 6000"
#: Makes a save stop before its index is written, on a node that has the file /tmp/hold-save.
HOLD_SAVES = """
import os, time
from torch.distributed.checkpoint import FileSystemWriter

finish = FileSystemWriter.finish

def finish_unless_held(*args, **kwargs):
    if os.path.exists("/tmp/hold-save"):
        open("/tmp/save-is-held", "w").close()
        time.sleep(600)
    return finish(*args, **kwargs)

FileSystemWriter.finish = finish_unless_held
"""
TRAINER_FLAGS = (
    "--training.steps 100000 --checkpoint.enable --checkpoint.interval 10 --checkpoint.keep_latest_k 2 "
    "--fault_tolerance.process_group_timeout_ms 30000"
)
SBATCH = (
    f"TFT_CONFIG=tiny.toml TFT_MIN_STEP_SECONDS=2 TFT_EXTRA_ARGS='{TRAINER_FLAGS}' "
    "sbatch --parsable --array={array} llama3.1-8b-pretraining-torchft.sh"
)


class Run:
    """A run on the cluster. Its files are read on the NFS server, which has no cache to be outdated."""

    def __init__(self, cluster: NfsCluster, job: str) -> None:
        self.cluster = cluster
        self.name = f"tft-{job}"
        self.folder = f"/srv/home/alice/kit/outputs/torchft/{self.name}"

    def on_server(self, script: str) -> str:
        return self.cluster.run(f"cd {self.folder} 2>/dev/null && {script}", on="root@nfs", check=False)

    def events(self, kind: str, group: int | str = "*") -> list[dict]:
        lines = self.on_server(f"""grep -hs '"kind":"{kind}".*}}$' *_{group}.events.jsonl""")
        return [json.loads(line) for line in lines.splitlines()]

    def attempt(self, group: int) -> int:
        return self.events("start", group)[-1]["attempt"]

    def node(self, group: int) -> str:
        return self.events("start", group)[-1]["host"]

    def wait_for_steps(self, group: int, after_attempt: int = 0) -> None:
        """Wait until an attempt later than ``after_attempt`` has committed three further steps."""

        def commits() -> int:
            return sum(
                event["committed"] and event["attempt"] > after_attempt for event in self.events("commit", group)
            )

        wanted = commits() + 3
        eventually(lambda: commits() >= wanted, RECOVERY_TIMEOUT_SECONDS, f"group {group} trains", interval=5)

    def checkpoint_steps(self) -> list[int]:
        return sorted(map(int, re.findall(r"step-(\d+)/\.metadata", self.on_server("ls checkpoint/*/.metadata"))))

    def tasks(self) -> list[str]:
        return self.cluster.run("squeue --noheader --array --format=%i").split()


@pytest.fixture(scope="module")
def run(cluster: NfsCluster) -> Run:
    config = (REPOSITORY / "configs/debug-cpu.toml").read_text()
    config = config.replace('"debugmodel"', '"tiny"').replace("seq_len = 128", "seq_len = 32")
    cluster.write("tiny.toml", f'{config}\n[experimental]\ncustom_import = "tiny_llama"\n')
    cluster.write("tiny_llama.py", TINY_LLAMA + HOLD_SAVES)
    # The lighthouse gets its own machine, so that it can be powered off without slurmctld.
    cluster.run("scontrol update nodename=worker-3 state=drain reason=lighthouse", on="root@login")
    cluster.run(LIGHTHOUSE_UP, on="worker-3")
    run = Run(cluster, cluster.run(SBATCH.format(array="0-1")))
    for group in 0, 1:
        run.wait_for_steps(group)
    return run


def test_group_that_loses_power_during_save_is_replaced_and_checkpointing_continues(run: Run) -> None:
    cluster, nodes = run.cluster, {group: run.node(group) for group in (0, 1)}
    saved = eventually(run.checkpoint_steps, 300, "the first checkpoint is saved", interval=2)

    def saving_groups() -> list[int]:
        return [group for group in nodes if "save-is-held" in cluster.run("ls /tmp", on=nodes[group])]

    for node in nodes.values():
        cluster.run("touch /tmp/hold-save", on=node)
    (victim,) = eventually(saving_groups, 300, "a save starts", interval=1)
    cluster.run("rm /tmp/hold-save", on=nodes[1 - victim])
    attempt, survivor_attempt = run.attempt(victim), run.attempt(1 - victim)
    cluster.control("power-off", nodes[victim])

    assert run.checkpoint_steps()
    run.wait_for_steps(victim, attempt)
    assert run.node(victim) != nodes[victim]
    assert run.attempt(1 - victim) == survivor_attempt
    eventually(lambda: run.checkpoint_steps()[0] > saved[-1], 300, "newer checkpoints are saved", interval=2)

    cluster.control("power-on", nodes[victim])
    cluster.run(f"scontrol update nodename={nodes[victim]} state=resume", on="root@login", check=False)
    eventually(lambda: len(run.tasks()) == 2, RECOVERY_TIMEOUT_SECONDS, "the lost task is gone", interval=5)


def test_move_command_restarts_group_on_another_node(run: Run) -> None:
    node, attempt = run.node(1), run.attempt(1)

    run.cluster.run(f"launcher move --node {node}")

    run.wait_for_steps(1, attempt)
    assert run.node(1) != node


def test_scale_grows_and_shrinks_a_run_from_plain_sbatch(run: Run) -> None:
    run.cluster.run("launcher scale --replicas 3")
    run.wait_for_steps(2)

    run.cluster.run("launcher scale --replicas 2")
    eventually(lambda: len(run.tasks()) == 2, RECOVERY_TIMEOUT_SECONDS, "the third group leaves", interval=5)
    run.wait_for_steps(0)


def test_group_takes_over_lighthouse_whose_node_loses_power_and_lighthouse_up_moves_it_back(run: Run) -> None:
    attempts = [run.attempt(group) for group in (0, 1)]
    run.cluster.control("power-off", "worker-3")
    run.wait_for_steps(0)
    assert [run.attempt(group) for group in (0, 1)] == attempts

    # A restarted group can rejoin only through a lighthouse.
    run.cluster.run(f"kill -KILL {run.events('start', 1)[-1]['pid']}", on=run.node(1))
    run.wait_for_steps(1, attempts[1])
    (winner,) = [json.loads(line)["node"] for line in run.on_server("cat ../lighthouses/nfs/takeover.*").splitlines()]
    assert f" on {winner}, alice): responding" in run.cluster.run("launcher lighthouse status")

    run.cluster.run(LIGHTHOUSE_UP)
    eventually(lambda: run.on_server("grep -s membership lighthouse.3.jsonl"), 300, "the groups move back", interval=5)
    run.wait_for_steps(1)
    assert run.attempt(0) == attempts[0]


def test_all_groups_restart_from_the_latest_checkpoint_while_the_server_is_briefly_away(run: Run) -> None:
    starts = [run.events("start", group)[-1] for group in (0, 1)]
    earlier = max(run.checkpoint_steps(), default=0)

    def new_checkpoints() -> list[int]:
        return [step for step in run.checkpoint_steps() if step > earlier]

    saved = eventually(new_checkpoints, 300, "a save completes, so the next one is ten steps away", interval=1)
    with ThreadPoolExecutor() as pool:
        outage = pool.submit(run.cluster.control, "pause", "nfs", "60")
        for start in starts:  # Unlike alice's, root's shell does not start on NFS.
            run.cluster.run(f"kill -KILL {start['pid']}", on=f"root@{start['host']}")
        assert not outage.done()
        outage.result()

    for group, start in enumerate(starts):
        run.wait_for_steps(group, start["attempt"])
    assert {event["step"] for event in run.events("loaded")} == {saved[-1]}
    assert "damaged" not in run.on_server("ls checkpoint")


def test_cancel_saves_the_last_step_and_all_groups_had_the_same_weights(run: Run) -> None:
    run.cluster.run("launcher cancel")

    eventually(lambda: not run.tasks(), 300, "the queue is empty", interval=5)
    assert run.checkpoint_steps()[-1] == max(event["step"] for event in run.events("leave"))
    hashes = defaultdict(set)
    for event in run.events("weights"):
        hashes[event["step"]].add(event["hash"])
    assert {len(values) for values in hashes.values()} == {1}
