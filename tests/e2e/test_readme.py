"""The README's workflow and the manual's long run, read from those pages and run in the Slurm sandbox from a clone without assets."""

from __future__ import annotations

import gzip
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support import fake_hub
from tests.support.paths import REPOSITORY
from tests.support.privileges import (
    OTHER_USERS,
    SLURM,
    require,
)
from tests.support.slurm_training import PORT, LiveRun
from tests.support.waiting import eventually
from tests.support.wandb_server import API_KEY, WandbServer, isolated_environment
from tests.support.workspace import Workspace

pytestmark = pytest.mark.release
#: The clone links to the tests' environment instead of installing its own, and the fake hub needs no login.
OMITTED_COMMANDS = ("make setup && ", "hf auth login && ")
#: Fits the real run into the sandbox.
SMALLER_VALUES = {"--shards 80": "--shards 9", "--tasks 80": "--tasks 2", "0-7": "0-1", "tokens 10B": "tokens 96"}
TINY_MODEL_FLAGS = (
    "--model.flavor debugmodel --training.seq_len 16 --training.global_batch_size 2 --compile.no-enable "
    "--training.mixed_precision_param float32"
)


def documented_scripts(page: str, heading: str) -> list[str]:
    """Return the bash blocks of a page's section, without `OMITTED_COMMANDS`."""
    section = (REPOSITORY / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for command in OMITTED_COMMANDS:
        section = section.replace(command, "")
    return re.findall(r"(?s)```bash\n(.*?)```", section)


def readme_steps() -> list[str]:
    """Return all of the README's bash blocks but the first, which runs the demo and these tests."""
    headings = re.findall(r"(?m)^## (.*)", (REPOSITORY / "README.md").read_text())
    return [script for heading in headings for script in documented_scripts("README.md", heading)]


def run_in_shell(shell: Workspace, script: str, timeout: float) -> Workspace:
    """Run a script until its first error, and return the shell with the variables that the script exported."""
    variables = shell.root.with_name("variables")
    shell.sh("bash", "-ec", f'{script}\nenv -0 >"$0"', str(variables), timeout=timeout)
    return Workspace(shell.root, dict(line.split("=", 1) for line in variables.read_text().split("\0")[:-1]))


@pytest.fixture
def clone(tmp_path: Path, wandb_isolation: dict[str, str]) -> Workspace:
    """A copy of the tracked files, as `make setup` leaves it."""
    root = tmp_path / "clone"
    for name in subprocess.check_output(["git", "ls-files"], cwd=REPOSITORY, text=True, timeout=60).splitlines():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, root / name, follow_symlinks=False)
    (root / ".env").symlink_to(sys.prefix)
    assert not (root / "outputs" / "assets").exists()
    return Workspace(root, {"PATH": os.environ["PATH"], "HOME": str(tmp_path), **wandb_isolation})


@pytest.fixture
def stopped_sandbox() -> Iterator[Sandbox]:
    """A sandbox for the test to start. Its directory is not the default, which a user's sandbox may occupy."""
    require(OTHER_USERS, SLURM)
    sandbox = Sandbox(Path(f"/run/tft-readme-{os.getpid()}"))
    yield sandbox
    sandbox.down()


@pytest.fixture
def hub_url(workspace):
    files = {}
    for number in range(9):
        lines = (json.dumps({"text": f"Document {line} of shard {number}."}) for line in range(200))
        name = f"datasets/allenai/c4/resolve/main/en/c4-train.{number:05d}-of-01024.json.gz"
        files[name] = gzip.compress("\n".join(lines).encode())
    tokenizer = workspace.root / "outputs" / "assets" / "debug" / "tokenizer"
    with fake_hub.serving(files) as hub:
        hub.add_model("meta-llama/Llama-3.1-8B", {file.name: file.read_bytes() for file in tokenizer.iterdir()})
        yield f"http://127.0.0.1:{hub.server_port}"


@pytest.mark.timeout(300)
def test_readme_downloads_provide_tokenizer_and_data_of_default_config(clone: Workspace, hub_url: str) -> None:
    run_in_shell(clone.with_env({"HF_ENDPOINT": hub_url}), readme_steps()[0], 240)

    config = tomllib.loads((clone.root / "configs" / "llama3.1-8b.toml").read_text())
    assert (clone.root / config["model"]["hf_assets_path"] / "tokenizer.json").is_file()
    assert len(list((clone.root / "outputs" / "assets" / config["training"]["dataset"]).glob("*.idx"))) == 8


@pytest.mark.slurm
@pytest.mark.timeout(1800)
def test_readme_workflow_recovers_from_node_loss_in_sandbox(
    clone: Workspace, stopped_sandbox: Sandbox, wandb_server: WandbServer, hub_url: str, tmp_path: Path
) -> None:
    (setup,) = documented_scripts("docs/getting-started/tutorial.md", "Try the commands in a Slurm sandbox")
    install, check, train, drill, resume_node, finish = readme_steps()
    (real_run,) = documented_scripts("docs/guides/long-runs.md", "Start a long run")
    for value, smaller in SMALLER_VALUES.items():
        real_run = real_run.replace(value, smaller)
    *start, follow = (check + train).replace("WANDB_API_KEY=…", f"WANDB_API_KEY={API_KEY}").splitlines()
    log = tmp_path / "monitor.log"
    shell = clone.with_env(
        {
            **isolated_environment(wandb_server.url),
            "WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL": "0.5",  # The default is 15 s.
            "TFT_LIGHTHOUSE_PORT": PORT,
            "HF_ENDPOINT": hub_url,
        }
    )
    shell = run_in_shell(shell, setup.replace("sandbox up", f"sandbox up --dir {stopped_sandbox.folder}"), 300)
    shell = run_in_shell(shell, f"{install}TFT_EXTRA_ARGS+=' --training.dataset c4'", 300)

    monitor = None
    try:
        shell = run_in_shell(shell, "\n".join(start), 900)
        with log.open("w") as output:
            monitor = subprocess.Popen(
                follow.split(), cwd=shell.root, env=shell.env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        eventually(lambda: "2 of 2 replica groups" in log.read_text(), 240, "the monitor shows a full quorum")
        live_run = LiveRun(shell, stopped_sandbox, shell.outputs.find(""), groups=2)
        live_run.wait_for_full_quorum()

        run_in_shell(shell, drill, 60)
        eventually(lambda: "RECOVERED" in log.read_text(), 240, "the monitor shows the recovery")
        live_run.wait_for_full_quorum()

        run_in_shell(shell, resume_node, 60)
        run_in_shell(shell, finish, 300)
        monitor.wait(timeout=120)
        (controller,) = wandb_server.runs_of_type("controller")

        run_in_shell(shell, f"TFT_EXTRA_ARGS='{TINY_MODEL_FLAGS}'\n{real_run}", 300)
        (finished,) = eventually(
            lambda: [run for run in shell.outputs.runs() if run.finished.exists()], 300, "the real run finishes"
        )
    finally:
        if monitor:
            monitor.kill()
            monitor.wait(timeout=60)
        shell.launcher("lighthouse", "down")

    assert "**None of" in (shell.root / "outputs" / "gpu-check.md").read_text()
    assert re.search(
        r"(?s)1 of 2 replica groups; (replica \d) LOST.*\1 launched \(attempt 2\).*\1 healed from replica"
        r".*\1 RECOVERED: commits again [^\n]*\(node down\)",
        log.read_text(),
    )
    assert (live_run.run.path / "report.html").is_file()
    assert list(live_run.run.path.glob("checkpoint/step-*/.metadata"))
    assert finished.manifest().batch_schedule == "fixed"
    for run, dataset in ((live_run.run, "c4"), (finished, "c4-long")):
        assert [each["name"] for each in run.manifest().datasets] == [dataset]

    members = [count for count, _ in itertools.groupby(controller.values("tft/quorum_members"))]
    assert members[members.index(2) :][:3] == [2, 1, 2]
    assert wandb_server.panels()["Loss"]
