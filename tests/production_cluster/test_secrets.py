"""A run's secrets reach its code and commands, but no file, upload, W&B request or process that others can see."""

import contextlib
import stat

import psutil
import pytest

from launcher.common.project_paths import CONVENTIONAL_JOB, SCRIPT_JOB, TORCHTITAN_JOB
from launcher.common.system import background_thread
from tests.production_cluster.cluster import count_lines
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
MARKER = "HUSH"
FIELDS = """
import os
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan.components.ft.config import JobConfig as Base


@dataclass
class Hub:
    hub_token: str = ""
    password: str = ""
    url: str = ""
    eos_token: str = ""

    def __post_init__(self):
        if "RANK" in os.environ:
            with Path.home().joinpath("seen").open("a") as file:
                print(self.hub_token, self.password, self.url, self.eos_token, file=file)


@dataclass
class JobConfig(Base):
    hub: Hub = field(default_factory=Hub)
"""
SECTION = f"""
[hub]
password = "{MARKER}-field"
url = "https://me:{MARKER}-url@data.invalid/x"
eos_token = "</s>"
"""
SEEN = f"{MARKER}-flag {MARKER}-field https://me:{MARKER}-url@data.invalid/x </s>"
FLAGS = (
    "--job.custom_config_module=outputs.hub_fields --training.steps 4 --training.seq_len 16 --checkpoint.enable "
    f"--checkpoint.interval 2 --job.print_config --job.save_config_file all.json --hub.hub_token {MARKER}-flag"
)
#: The after-checkpoint command fails, which causes an alert.
VARIABLES = f"""
export TFT_CONFIG=~/mine.toml TFT_STORAGE=file://$PWD/outputs/bucket TFT_EXTRA_ARGS='{FLAGS}' WANDB_MODE=offline
export TFT_ON_ALERT='sleep 1; echo {MARKER}-alert >>~/called'
export TFT_AFTER_CHECKPOINT='sleep 1; echo {MARKER}-after >>~/called; exit 3'
"""
SERVER = """
import time
from pathlib import Path
from launcher.common.files import write_atomic
from tests.support.wandb_server import WandbServer

with WandbServer() as server:
    write_atomic(Path.home() / "wandb.env", "".join(f"export {k}={v}\\n" for k, v in server.environment.items()))
    while True:
        write_atomic(Path.home() / "requests", repr(server.bodies))
        time.sleep(0.5)
"""
COMMAND = "import pathlib, sys, time\npathlib.Path.home().joinpath('seen').write_text(sys.argv[2])\ntime.sleep(2)\n"


@pytest.fixture
def cluster(start_cluster):
    """Start a cluster whose users see each other's jobs, as they do by default."""
    cluster = start_cluster(2, trainer=True, accounting=False, PrivateData=None)
    outputs = cluster.outputs.root
    (outputs / "hub_fields.py").write_text(FIELDS)
    cluster.put("mine.toml", (outputs / "tiny.toml").read_text() + SECTION)
    cluster.put("variables", VARIABLES)
    cluster.put("command.py", COMMAND)
    return cluster


@contextlib.contextmanager
def watch_processes(cluster):
    """Yield the set of the command lines with a marker, which grows until the block ends."""
    leaks = set()
    seen = set()

    def watch(stop):
        while not stop.wait(0.3):
            for process in psutil.process_iter():
                with contextlib.suppress(psutil.Error):
                    if process.uids().real == cluster.home.stat().st_uid:
                        seen.add(" ".join(process.cmdline()))
            leaks.update(line for line in seen if MARKER in line)

    with background_thread(watch, 10):
        yield leaks
    assert any("launcher.task" in line for line in seen)


def files_with_marker(cluster):
    files = [path for path in cluster.outputs.root.rglob("*") if path.is_file()]
    return [path for path in files if MARKER.encode() in path.read_bytes()]


def check_files(cluster):
    runs = cluster.outputs.runs()
    for run in runs:
        cluster.run(f"launcher report {run.name}")
        assert stat.S_IMODE(run.record.stat().st_mode) == 0o600
        assert MARKER not in cluster.run(f"launcher status {run.name} --json", user="bob", code=None)
    assert sorted(files_with_marker(cluster)) == sorted(run.record for run in runs)


def wait_for_end(cluster):
    eventually(lambda: not cluster.queue(), 300, "the job ends", 1)
    assert cluster.outputs.runs()[-1].finished.exists()


def wait_for_commands_and_upload(cluster):
    run = cluster.outputs.runs()[-1]
    for name in "after", "alert":
        eventually(lambda name=name: count_lines(f"{MARKER}-{name}", cluster.home / "called"), 120, name)
    eventually(run.upload_record(run.manifest().steps).exists, 120, "the last checkpoint is uploaded")


def shown_by_slurm(cluster):
    return cluster.run("scontrol show job; squeue --states=all --format=%all", user="bob")


@pytest.mark.parametrize(
    "start",
    [
        "launcher submit --replicas 1",
        f"launcher lighthouse up --detach --with-run; sbatch --array=0 {TORCHTITAN_JOB}",
        f"sbatch -N 2 {CONVENTIONAL_JOB}",
    ],
    ids=["submit", "array", "conventional"],
)
def test_trainer_gets_the_secrets_and_nothing_else_does(cluster, start):
    with watch_processes(cluster) as leaks:
        cluster.run(f"source ~/variables; {start}", timeout=200)
        wait_for_end(cluster)
        if str(CONVENTIONAL_JOB) not in start:
            wait_for_commands_and_upload(cluster)
    assert not leaks
    assert count_lines(SEEN, cluster.home / "seen")
    assert MARKER not in shown_by_slurm(cluster)
    assert "</s>" in (cluster.outputs.runs()[0].checkpoints / "step-4" / "config.toml").read_text()
    check_files(cluster)


def test_owner_resumes_and_exports_with_the_secrets_and_wandb_receives_none(cluster):
    cluster.put("server.py", SERVER)
    cluster.run("PYTHONPATH=. python ~/server.py >~/server.log 2>&1 &")
    eventually((cluster.home / "requests").exists, 60, "the server starts")
    local = "unset WANDB_MODE; source ~/wandb.env; launcher submit --cluster local"
    cluster.run(f"source ~/variables; {local} --replicas 1", timeout=300)
    (cluster.home / "seen").unlink()
    (first,) = cluster.outputs.runs()

    resume = f"launcher submit --resume {first.name} --training.steps 6"
    for preview in "--dry-run", "--explain":
        for start in "source ~/variables; launcher submit --replicas 1", resume:
            output = cluster.run(f"unset TFT_CONFIG; {start} {preview}")
            assert "<tft-secret>" in output
            assert MARKER not in output

    with watch_processes(cluster) as leaks:
        cluster.run(f"unset TFT_CONFIG; {local} --resume {first.name} --training.steps 6", timeout=300)
        assert "omit" not in cluster.run(f"launcher export {first.name}", timeout=200)
    assert not leaks
    assert count_lines(SEEN, cluster.home / "seen")
    requests = (cluster.home / "requests").read_text()
    assert "hub_token" in requests
    assert MARKER not in requests
    check_files(cluster)

    path = f"outputs/torchft/{first.name}"
    resume = f"unset TFT_CONFIG; launcher submit --dry-run --outputs ~/runs --resume {path}"
    assert "--hub.password=VALUE --hub.url=VALUE --hub.hub_token=VALUE" in cluster.run(resume, user="bob", code=2)
    assert "without the secret" in cluster.run(f"launcher export {path} --out ~/model", user="bob", timeout=200)
    assert list(cluster.home.with_name("bob").glob("model/*.safetensors"))


def test_only_the_command_itself_shows_its_argument_unless_the_user_gives_it_to_sbatch(cluster):
    cluster.put("start.sh", f"launcher submit -- python ~/command.py --hub_token {MARKER}-argument\n")
    with watch_processes(cluster) as leaks:
        cluster.run("bash ~/start.sh", timeout=200)
        wait_for_end(cluster)
    assert (cluster.home / "seen").read_text() == f"{MARKER}-argument"
    assert [line for line in leaks if "launcher.task" in line or "slurm_script" in line or "sbatch" in line] == []
    assert MARKER not in shown_by_slurm(cluster)

    (cluster.home / "seen").unlink()
    command = f"~/command.py --hub_token {MARKER}-argument"
    cluster.run(
        f"TFT_ON_ALERT=': {MARKER}-alert' sbatch --wait --output ~/wrap.log --wrap 'launcher run python {command}'",
        timeout=200,
    )
    assert (cluster.home / "seen").read_text() == f"{MARKER}-argument"

    (cluster.home / "seen").unlink()
    cluster.run("launcher lighthouse up --detach")
    cluster.run(f"sbatch --wait --array=0 {SCRIPT_JOB} {command}", timeout=200)
    assert (cluster.home / "seen").read_text() == f"{MARKER}-argument"
    # Slurm 22.05 and 26.05 show the arguments of any job script, while 24.11 does not.
    cluster.put("plain.sh", "#!/bin/sh\n")
    cluster.run("sbatch --wait --output /dev/null ~/plain.sh plain-argument", timeout=200)
    shown = shown_by_slurm(cluster)
    assert (MARKER in shown) == ("plain-argument" in shown)
    check_files(cluster)
