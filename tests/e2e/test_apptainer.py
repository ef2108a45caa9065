"""Train in a container image with the real Apptainer."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.node.exit_diagnosis import IMAGE_ERROR_PATTERN
from launcher.tools.sandbox import Sandbox
from tests.support import container_image as image
from tests.support.paths import REPOSITORY
from tests.support.privileges import (
    skip_for_lack_of,
)
from tests.support.slurm_training import start_run
from tests.support.user_command import NANOGPT_SCRIPT, committed_steps, schedule_signal
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

#: The directory in which `make test-all` installs Apptainer.
APPTAINER = REPOSITORY / ".env" / "apptainer" / "bin"
#: What the tests' environment needs inside an image. The image has its own copy of a Python in /usr.
HOST_PATHS = ",".join(sorted({str(REPOSITORY), sys.prefix, sys.base_prefix} - {"/usr"}))


@pytest.fixture(scope="module")
def image_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An image that contains torch."""
    return image.build_image(tmp_path_factory.mktemp("images") / "torch")


@pytest.fixture(scope="module")
def shell(workspace: Workspace, image_dir: Path) -> Workspace:
    """A shell with Apptainer in PATH. Skips the test if this host cannot run an image."""
    shell = workspace.with_env(
        {
            "PATH": f"{workspace.env['PATH']}:{APPTAINER}",
            "APPTAINER_USERNS": "1",  # Root lacks the required privileges in many containers.
        }
    )
    try:
        probe = subprocess.run(
            ["apptainer", "exec", image_dir, "sh", "-c", ":"],
            env=shell.env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    except FileNotFoundError:
        skip_for_lack_of("Apptainer")
    if probe.returncode:
        skip_for_lack_of(f"a host that can run an image: {probe.stderr.strip().splitlines()[-1]}")
    return shell


@pytest.mark.release
@pytest.mark.timeout(400)
def test_user_command_recovers_from_stopped_rank_in_apptainer_with_containall(
    shell: Workspace, image_dir: Path, tmp_path: Path
) -> None:
    """With CONTAINALL and CLEANENV, the ranks have separate pids and /dev/shm, and inherit no variables."""
    containment = {"CONTAINALL": "1", "CLEANENV": "1", "PWD": str(shell.root), "BIND": f"{shell.root},{REPOSITORY}"}
    site_settings = {"SINGULARITY_BINDPATH": str(tmp_path)}  # The legacy name of APPTAINER_BIND.
    shell = shell.with_env({f"APPTAINER_{name}": text for name, text in containment.items()} | site_settings)
    flags = [f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=80", "--pause=0.03"]
    options = ["--device=cpu", "--resume-args=--init_from=resume", f"--container={image_dir}"]
    command = ["torchrun", "--nproc-per-node=2", str(NANOGPT_SCRIPT), *flags]
    schedule_signal(tmp_path, 25, 1, signal.SIGSTOP)
    terminal = Terminal(shell, tmp_path / "terminal", *options, "--", *command)
    run = terminal.run()
    assert "with torch 2." in terminal.text, "submit must inspect the image"

    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert "rank 1 on" in terminal.text
    assert "is stopped and did not enter all_reduce" in terminal.text
    assert [numbers[0] for numbers in committed_steps(run).values()] == [0, 20]


@pytest.mark.release
@pytest.mark.slurm
@pytest.mark.timeout(300)
@pytest.mark.parametrize("prefix", [(), ("srun",)], ids=["directly", "under srun"])
def test_doctor_tests_the_network_of_a_command_in_an_image_through_the_gate(
    shell: Workspace, cluster: Workspace, image_dir: Path, prefix: tuple[str, ...]
) -> None:
    variables = {"PATH": f"{cluster.env['PATH']}:{APPTAINER}", "APPTAINER_USERNS": shell.env["APPTAINER_USERNS"]}
    containment = {"APPTAINER_CONTAINALL": "1", "APPTAINER_CLEANENV": "1"}
    command = [*prefix, "apptainer", "exec", str(image_dir), "torchrun", "--nnodes=2", str(NANOGPT_SCRIPT)]
    doctor = ("doctor", "--deep", "--nodes-per-replica=2", "--", *command)
    output = cluster.with_env(variables | containment).launcher(*doctor, timeout=280)
    assert "ok       network: 2 ranks reach each other" in output


def test_image_error_pattern_matches_apptainer_error_for_missing_image(shell: Workspace, tmp_path: Path) -> None:
    output = shell.sh("apptainer", "exec", str(tmp_path / "away.sif"), "torchrun", code=255)
    assert IMAGE_ERROR_PATTERN.search(output)


@pytest.mark.release
@pytest.mark.slurm
@pytest.mark.timeout(400)
def test_replica_groups_train_and_recover_in_apptainer_image(
    shell: Workspace, cluster: Workspace, sandbox: Sandbox, image_dir: Path
) -> None:
    """The Python packages come from a virtual environment outside the image."""
    settings = {
        "PATH": shell.env["PATH"],
        "APPTAINER_USERNS": shell.env["APPTAINER_USERNS"],
        "APPTAINER_BIND": HOST_PATHS,
        "TFT_CONTAINER": str(image_dir),
    }
    with start_run(cluster.with_env(settings), sandbox, submit=["--", "--training.steps=5000"]) as live_run:
        live_run.wait_for_full_quorum()
        assert Path(f"/proc/{live_run.rank(1).pid}/root/opt/own/of_image.py").exists()
        crash = live_run.recover_from(lambda: live_run.rank(1).kill())
        assert "was killed by SIGKILL" in crash.why

        sandbox.slurm().request_cancellation(f"{live_run.run.array_job_id}_0")  # As a coordinator's `cancel` does.
        eventually(lambda: live_run.state.cancelled, 60, "the signal reaches the launcher in the image")


def test_job_script_selects_image_python_if_it_has_torchft_then_host_venv_and_otherwise_fails(
    shell: Workspace, image_dir: Path, tmp_path: Path
) -> None:
    """The selected Python is either in the image or in the virtual environment outside it."""

    def selected_python(environment: Path, code: int = 0) -> str:
        settings = {"TFT_ENV": str(environment), "TFT_CONTAINER": str(image_dir)}
        job_settings = {"SLURM_SUBMIT_DIR": str(tmp_path), "APPTAINER_BIND": HOST_PATHS}
        output = shell.with_env({**settings, **job_settings}).sh(
            "bash", "-c", f"source {REPOSITORY}/slurm/common.sh; tft_mode=replica; tft_python", code=code
        )
        return output.splitlines()[-1]

    assert "has torchft, and the Python in nowhere does not run there" in selected_python(Path("nowhere"), code=2)
    host_environment = Path(sys.prefix)
    assert selected_python(host_environment) == f"{host_environment}/bin/python"
    (package,) = image_dir.glob("usr/lib/python*/site-packages")
    (package / "torchft").mkdir()
    assert selected_python(host_environment) == "python3"


@pytest.mark.release
@pytest.mark.timeout(900)  # the network may be slow
@pytest.mark.usefixtures("internet")
def test_make_setup_installs_packages_missing_from_image(shell: Workspace, image_dir: Path, tmp_path: Path) -> None:
    for name in ("Makefile", "launcher", "requirements.txt"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    bind_paths = ",".join([str(REPOSITORY), str(tmp_path), *_pip_paths()])
    in_job = shell.with_env({"APPTAINER_BIND": bind_paths, "SLURM_JOB_ID": "1", "TFT_ENV": ""})
    apptainer_exec = ["apptainer", "exec", "--pwd", str(tmp_path), str(image_dir)]

    output = in_job.sh(*apptainer_exec, "make", "setup", timeout=800)
    assert "Everything is installed in .env-image" in output
    program = "import torch; from launcher.node.image_setup import missing_packages; "
    program += "print(torch.__file__, missing_packages())"
    python = tmp_path / ".env-image/bin/python"
    last_line = in_job.sh(*apptainer_exec, str(python), "-s", "-c", program).splitlines()[-1]
    assert re.fullmatch(r"/usr/lib/\S+ \[\]", last_line), "the image's own torch must be used"


def _pip_paths() -> set[str]:
    """Return the configuration files and package directories of this host's pip, which pip also needs in an image."""
    result = subprocess.run(
        [sys.executable, "-m", "pip", "config", "debug"], capture_output=True, text=True, check=True
    )
    paths = {Path(name) for name in re.findall(r"(?:file://|[\s'])(/[^\s',]+)", result.stdout)}
    return {str(path.parent if path.is_dir() else path) for path in paths if path.exists()}
