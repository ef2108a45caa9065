"""Training in an image, with Apptainer itself."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.recovery.failures import IMAGE_ERROR_PATTERN
from launcher.tools.sandbox import Sandbox
from tests.support import container_image as image
from tests.support.paths import REPOSITORY
from tests.support.slurm_training import start_run
from tests.support.user_command import NANOGPT_SCRIPT, committed_steps, schedule_signal
from tests.support.workspace import Terminal, Workspace

#: Where `make test` installs it.
APPTAINER = REPOSITORY / ".env" / "apptainer" / "bin"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An image with torch."""
    return image.build_image(tmp_path_factory.mktemp("images") / "torch")


@pytest.fixture(scope="module")
def shell(workspace: Workspace, folder: Path) -> Workspace:
    """A shell that finds Apptainer."""
    found = workspace.with_env(
        {
            "PATH": f"{workspace.env['PATH']}:{APPTAINER}",
            "APPTAINER_USERNS": "1",  # so it needs no rights that root lacks in many containers
        }
    )
    try:
        tried = subprocess.run(
            ["apptainer", "exec", folder, "sh", "-c", ":"],
            env=found.env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    except FileNotFoundError:
        pytest.skip("Apptainer is not installed")
    if tried.returncode:
        pytest.skip(f"this machine lets nobody run an image: {tried.stderr.strip().splitlines()[-1]}")
    return found


@pytest.mark.timeout(400)
def test_a_command_comes_back_in_an_image_that_hides_all_it_can(shell: Workspace, folder: Path, tmp_path: Path) -> None:
    """Processes there have other pids, another /dev/shm, and no variables of this shell."""
    strict = {"CONTAINALL": "1", "CLEANENV": "1", "PWD": str(shell.root), "BIND": f"{shell.root},{REPOSITORY}"}
    of_site = {"SINGULARITY_BINDPATH": str(tmp_path)}  # under the older name
    shell = shell.with_env({f"APPTAINER_{name}": text for name, text in strict.items()} | of_site)
    flags = [f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=80", "--pause=0.03"]
    options = ["--device=cpu", "--resume-args=--init_from=resume", f"--container={folder}"]
    command = ["torchrun", "--nproc-per-node=2", str(NANOGPT_SCRIPT), *flags]
    schedule_signal(tmp_path, 25, 1, signal.SIGSTOP)
    terminal = Terminal(shell, tmp_path / "terminal", *options, "--", *command)
    run = terminal.run()
    assert "with torch 2." in terminal.text, "submit has looked into the image"

    assert terminal.process.wait(200) == 0, terminal.text
    assert "rank 1 on" in terminal.text
    assert "is stopped and did not enter all_reduce" in terminal.text
    assert [numbers[0] for numbers in committed_steps(run).values()] == [0, 20]


def test_a_wrong_image_is_known_by_what_apptainer_says(shell: Workspace, tmp_path: Path) -> None:
    said = shell.sh("apptainer", "exec", str(tmp_path / "away.sif"), "torchrun", code=255)
    assert IMAGE_ERROR_PATTERN.search(said)


@pytest.mark.release
@pytest.mark.slurm
@pytest.mark.timeout(400)
def test_replica_groups_train_in_the_image_and_come_back(
    shell: Workspace, cluster: Workspace, sandbox: Sandbox, folder: Path
) -> None:
    """With the packages of the environment beside the image."""
    settings = {
        "PATH": shell.env["PATH"],
        "APPTAINER_USERNS": shell.env["APPTAINER_USERNS"],
        "APPTAINER_BIND": f"{REPOSITORY},{sys.prefix}",
        "TFT_CONTAINER": str(folder),
    }
    with start_run(cluster.with_env(settings), sandbox, submit=["--", "--training.steps=5000"]) as going:
        going.wait_for_full_quorum()
        assert Path(f"/proc/{going.rank(1).pid}/root/opt/own/of_image.py").exists()
        crash = going.recover_from(lambda: going.rank(1).kill())
        assert "was killed by SIGKILL" in crash.why


def test_replica_groups_find_the_python_that_has_their_packages(shell: Workspace, folder: Path, tmp_path: Path) -> None:
    """In the image, or beside it."""

    def chosen(environment: Path, code: int = 0) -> str:
        settings = {"TFT_ENV": str(environment), "TFT_CONTAINER": str(folder)}
        places = {"SLURM_SUBMIT_DIR": str(tmp_path), "APPTAINER_BIND": str(REPOSITORY)}
        said = shell.with_env({**settings, **places}).sh(
            "bash", "-c", f"source {REPOSITORY}/slurm/common.sh; tft_python", code=code
        )
        return said.splitlines()[-1]

    assert "has torchft, and the Python in nowhere does not run there" in chosen(Path("nowhere"), code=2)
    beside = Path(sys.prefix)
    assert chosen(beside) == f"{beside}/bin/python"
    (package,) = folder.glob("usr/lib/python*/site-packages")
    (package / "torchft").mkdir()
    assert chosen(beside) == "python3"


@pytest.mark.release
@pytest.mark.timeout(900)  # the network may be slow
@pytest.mark.usefixtures("internet")
def test_make_setup_installs_what_an_image_lacks(shell: Workspace, folder: Path, tmp_path: Path) -> None:
    for name in ("Makefile", "launcher", "requirements.txt"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    bound = ",".join([str(REPOSITORY), str(tmp_path), *_of_pip()])
    in_job = shell.with_env({"APPTAINER_BIND": bound, "SLURM_JOB_ID": "1", "TFT_ENV": ""})
    run = ["apptainer", "exec", "--pwd", str(tmp_path), str(folder)]

    said = in_job.sh(*run, "make", "setup", timeout=800)
    assert "Everything is installed in .env-image" in said
    ask = "import torch; from launcher.node.image_setup import missing_packages; "
    ask += "print(torch.__file__, missing_packages())"
    python = tmp_path / ".env-image/bin/python"
    told = in_job.sh(*run, str(python), "-s", "-c", ask).splitlines()[-1]
    assert re.fullmatch(r"/usr/lib/\S+ \[\]", told), "the image keeps its torch"


def _of_pip() -> set[str]:
    """Files that the pip of this machine reads, and folders in which it finds packages. In an image, it needs the
    same."""
    said = subprocess.run([sys.executable, "-m", "pip", "config", "debug"], capture_output=True, text=True, check=True)
    found = {Path(name) for name in re.findall(r"(?:file://|[\s'])(/[^\s',]+)", said.stdout)}
    return {str(path.parent if path.is_dir() else path) for path in found if path.exists()}
