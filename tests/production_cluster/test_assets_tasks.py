"""`launcher assets --tasks` produces the files of a local import, whatever happens to the tasks or the command."""

from __future__ import annotations

import re

import pytest

from tests.production_cluster.cluster import Cluster, StartCluster
from tests.support.text_shards import dataset_files, write_shards, write_tokenizer
from tests.support.waiting import eventually

IMPORT = "launcher assets --tokenizer ~/tokenizer --text ~/raw/*.jsonl"
#: Runs a command next to a hub that listens on the login node's loopback address, which no worker can reach.
WITH_HUB = """
import gzip, os, pathlib, subprocess, sys
from tests.support.fake_hub import serving

name = "datasets/allenai/c4/resolve/main/en/c4-train.{:05d}-of-01024.json.gz"
texts = sorted(pathlib.Path.home().glob("raw/*"))
with serving({name.format(n): gzip.compress(file.read_bytes()) for n, file in enumerate(texts)}) as hub:
    sys.exit(subprocess.call(sys.argv[1:], env={**os.environ, "HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}"}))
"""


def write_inputs(cluster: Cluster, count: int, documents: int) -> None:
    write_shards(cluster.home / "raw", count, documents)
    write_tokenizer(cluster.home / "tokenizer")


def files_of(cluster: Cluster, name: str) -> dict[str, bytes]:
    folder = cluster.directory / "outputs/assets" / name
    assert not (folder / ".unfinished").exists()
    return dataset_files(folder)


class BackgroundImport:
    def __init__(self, cluster: Cluster, flags: str) -> None:
        self._log = cluster.put("import.log")
        self._staging = cluster.directory / "outputs/assets/web/.unfinished"
        self.pid = cluster.run(f"{IMPORT} --name web {flags} >~/import.log 2>&1 & echo $!")
        self.job = self.wait_for(r"submitted job (\d+)")[1]

    def wait_for(self, pattern: str) -> re.Match[str]:
        eventually(lambda: re.search(pattern, self._log.read_text()), 180, f"the import prints {pattern}")
        return re.search(pattern, self._log.read_text())

    def wait_for_file(self, pattern: str) -> None:
        eventually(lambda: any(self._staging.glob(f".queue-*/{pattern}")), 120, f"the queue has {pattern}", 0.05)


def test_tasks_tokenize_downloads_without_internet_accounting_or_gpus(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    write_inputs(cluster, 3, 20)
    cluster.put("with_hub.py", WITH_HUB)
    download = "PYTHONPATH=. python ~/with_hub.py launcher assets --tokenizer ~/tokenizer --dataset c4 --shards 3"
    cluster.run(f"{download} --name local")

    output = cluster.run(f"SBATCH_GPUS_PER_NODE=8 SBATCH_ARRAY_INX=0-5 {download} --tasks 2", timeout=240)
    assert "do not use SBATCH_ARRAY_INX, SBATCH_GPUS_PER_NODE" in output
    job = re.search(r"submitted job (\d+)", output)[1]
    assert cluster.job(job, "%b").split() == ["N/A"] * 2
    assert len(files_of(cluster, "c4")) == 9
    assert files_of(cluster, "c4") == files_of(cluster, "local")


@pytest.mark.release
def test_import_survives_ctrl_c_killed_command_preemption_and_killed_task(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1)
    write_inputs(cluster, 7, 20_000)  # A file must take about as long as the command waits between two polls.
    cluster.run(f"{IMPORT} --name local")

    waiting = BackgroundImport(cluster, "--tasks 3 --sbatch-flags=--hold")
    waiting.wait_for(r"0% tokenized; tasks: 3 pending \(JobHeldUser\)")
    cluster.run(f"kill -INT {waiting.pid}")
    cluster.wait_for_state(waiting.job, "CANCELLED")

    orphaned = BackgroundImport(cluster, "--tasks 1")
    cluster.run(f"kill -KILL {orphaned.pid}")
    orphaned.wait_for_file("done/*")
    cluster.run(f"scancel --batch --signal=STOP {orphaned.job}")

    cluster.put("site.yaml", "account: team\npartition: gpu\nqos: low\n")
    preempted = BackgroundImport(cluster, "--tasks 1 --profile ~/site.yaml")
    assert cluster.job(preempted.job, "%a %P %q") == "team gpu low"
    cluster.wait_for_state(orphaned.job, "CANCELLED")
    preempted.wait_for_file("draft-*")
    urgent = cluster.sbatch("#!/bin/sh\n", "--qos=high", "--exclusive", user="bob")
    cluster.wait_for_state(urgent, "COMPLETED")
    assert "Restarts=1" in cluster.run(f"scontrol show job {preempted.job}")
    preempted.wait_for(r"1 of [56]: part-[12]")
    preempted.wait_for(r"tokenized, about 0:\d\d:\d\d left")
    cluster.log_out()
    cluster.wait_for_state(preempted.job, "CANCELLED")

    killed = BackgroundImport(cluster, "--tasks 2 --sbatch-flags=--mem=1G")
    killed.wait_for_file("task-0/*")
    cluster.run(f"scancel {killed.job}_0")
    killed.wait_for(rf"error: the job did not finish part-\d: task {killed.job}_0 ended as CANCELLED")

    assert "1 of 1: " in cluster.run(f"{IMPORT} --name web --tasks 2", on="login-1", timeout=240)
    assert files_of(cluster, "web") == files_of(cluster, "local")


@pytest.mark.release
def test_rejected_job_and_unshared_input_get_errors_whose_advice_works(start_cluster: StartCluster) -> None:
    cluster = start_cluster()
    write_inputs(cluster, 9, 5)
    assert "Invalid account" in cluster.run(f"SBATCH_ACCOUNT=other {IMPORT} --name web --tasks 2", code=2)
    assert "Lower --tasks" in cluster.run(f"{IMPORT} --name web --tasks 9", code=2)

    cluster.run("cp -r ~/raw ~/tokenizer /tmp")
    command = "launcher assets --tokenizer /tmp/tokenizer --name web --tasks 2 --sbatch-flags=--gpus=1 --text"
    assert "move it to a shared file system" in cluster.run(f"{command} /tmp/raw/*", code=1)
    output = cluster.run(f"mv /tmp/raw ~/moved && {command} ~/moved/*")
    assert "web has 45 documents" in output
    assert len(files_of(cluster, "web")) == 27
    job = re.search(r"submitted job (\d+)", output)[1]
    assert "gres/gpu=1" in cluster.run(f"scontrol show job {job}_0")


@pytest.mark.release
def test_job_that_can_never_start_is_cancelled_and_the_advice_works(start_cluster: StartCluster) -> None:
    cluster = start_cluster(1, accounting=False)
    write_inputs(cluster, 2, 5)
    cluster.root("scontrol create PartitionName=short Nodes=worker-0 DefaultTime=1:00:00 MaxTime=4:00:00")
    command = f"SBATCH_TIMELIMIT=8:00:00 {IMPORT} --name web --tasks 6 --partition short"

    error = cluster.run(command, code=2)

    assert re.search("(?s)using 2 of 6 tasks.*PartitionTimeLimit.*--time=8:00:00", error)
    assert not cluster.queue()
    flag = re.search(r"such as (\S+),", error)[1]
    assert "web has 10 documents" in cluster.run(f"{command} {flag}", timeout=240)
