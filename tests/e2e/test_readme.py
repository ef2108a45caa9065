"""The README's workflow, read from the README and run in the Slurm sandbox from a clone without assets."""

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
from tests.support.wandb_server import API_KEY, ENTITY, WandbServer, isolated_environment
from tests.support.workspace import Workspace

pytestmark = pytest.mark.release
#: The clone links to the tests' environment instead of installing its own, and the fake hub needs no login.
OMITTED_COMMANDS = ("make setup && ", "hf auth login && ")


def documented_scripts(page: str, heading: str) -> list[str]:
    """Return the bash blocks of a page's section, without `OMITTED_COMMANDS`."""
    section = (REPOSITORY / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for command in OMITTED_COMMANDS:
        section = section.replace(command, "")
    return re.findall(r"(?s)```bash\n(.*?)```", section)


def readme_steps() -> list[str]:
    return documented_scripts("README.md", "Train Llama 3.1 8B and lose a node")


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


@pytest.mark.timeout(300)
def test_readme_downloads_provide_tokenizer_and_data_of_default_config(clone: Workspace, workspace: Workspace) -> None:
    shard = gzip.compress(json.dumps({"text": "A document."}).encode() + b"\n")
    files = {f"datasets/allenai/c4/resolve/main/en/c4-train.{n:05d}-of-01024.json.gz": shard for n in range(8)}
    tokenizer = workspace.root / "outputs" / "assets" / "debug" / "tokenizer"

    with fake_hub.serving(files) as hub:
        hub.add_model("meta-llama/Llama-3.1-8B", {file.name: file.read_bytes() for file in tokenizer.iterdir()})
        run_in_shell(clone.with_env({"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}"}), readme_steps()[0], 240)

    config = tomllib.loads((clone.root / "configs" / "llama3.1-8b.toml").read_text())
    assert (clone.root / config["model"]["hf_assets_path"] / "tokenizer.json").is_file()
    assert len(list((clone.root / "outputs" / "assets" / config["training"]["dataset"]).glob("*.idx"))) == 8


@pytest.mark.slurm
@pytest.mark.timeout(1800)
def test_readme_workflow_recovers_from_node_loss_in_sandbox(
    clone: Workspace, stopped_sandbox: Sandbox, wandb_server: WandbServer, tmp_path: Path
) -> None:
    (setup,) = documented_scripts("docs/getting-started/tutorial.md", "Try the commands in a Slurm sandbox")
    _, train, drill, resume_node, finish = readme_steps()
    *start, follow = train.replace("WANDB_API_KEY=…", f"WANDB_API_KEY={API_KEY}").splitlines()
    log = tmp_path / "monitor.log"
    shell = clone.with_env(
        {
            **isolated_environment(wandb_server.url),
            "WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL": "0.5",  # The default is 15 s.
            "TFT_LIGHTHOUSE_PORT": PORT,
        }
    )
    shell = run_in_shell(shell, setup.replace("sandbox up", f"sandbox up --dir {stopped_sandbox.folder}"), 300)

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
        run_in_shell(shell, finish.replace("my-team", ENTITY), 300)
        monitor.wait(timeout=120)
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

    (controller,) = wandb_server.runs_of_type("controller")
    members = [count for count, _ in itertools.groupby(controller.values("tft/quorum_members"))]
    assert members[members.index(2) :][:3] == [2, 1, 2]
    assert wandb_server.panels()["Loss"]
