"""Train in container images with the real pyxis and enroot.

No package registry provides them. Build both from source, put enroot in PATH, and set ``PYXIS`` to the path of
``spank_pyxis.so``.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support import container_image as image
from tests.support.paths import REPOSITORY
from tests.support.slurm_training import start_run, submit_run
from tests.support.user_command import NANOGPT_SCRIPT, committed_steps, schedule_signal
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

# A node may need minutes to unpack an image.
pytestmark = [pytest.mark.release, pytest.mark.slurm, pytest.mark.timeout(900)]

#: Packages that the images lack.
PACKAGES = sysconfig.get_path("purelib")


@pytest.fixture(scope="module")
def enroot_data_dir(sandbox: Sandbox) -> Iterator[Path]:
    """Enable pyxis in the sandbox, and provide the directory for unpacked images, which is in memory for speed."""
    enroot = shutil.which("enroot")
    if not enroot or "PYXIS" not in os.environ:
        pytest.skip("there is no enroot in PATH, or no spank_pyxis.so in PYXIS")
    folder = Path("/dev/shm", sandbox.folder.name)
    for name in ("data", "run"):
        (folder / name).mkdir(parents=True)
    plugins = sandbox.folder / "plugstack.conf"
    plugins.write_text(f"required {os.environ['PYXIS']} runtime_path={folder}/run\n")
    settings = Path(enroot).parents[1] / "etc/enroot/enroot.conf.d/tests.conf"
    settings.write_text(f"ENROOT_DATA_PATH {folder}/data\nENROOT_RUNTIME_PATH {folder}/run\n")
    yield folder / "data"
    plugins.unlink()
    settings.unlink()
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def image_file(enroot_data_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A squashfs image that contains torch."""
    folder = tmp_path_factory.mktemp("images")
    file = folder / "torch.sqsh"
    pack = ["mksquashfs", str(image.build_image(folder / "root")), str(file), "-comp", "lz4", "-quiet", "-no-progress"]
    subprocess.run(pack, check=True)
    return file


def test_two_node_command_recovers_in_pyxis_and_unpacked_images_are_removed(
    cluster: Workspace, enroot_data_dir: Path, image_file: Path, tmp_path: Path
) -> None:
    shell = cluster.with_env({"PYXIS_CONTAINER_MOUNTS": f"{REPOSITORY}:{REPOSITORY},{tmp_path}:{tmp_path}"})
    del shell.env["TFT_RANKS_PER_NODE"]
    schedule_signal(tmp_path, 205, 0, signal.SIGKILL)
    flags = [f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=300", "--pause=0.05"]
    command = ["torchrun", "--nnodes=2", "--nproc-per-node=1", str(NANOGPT_SCRIPT), *flags]
    array = submit_run(shell, f"--container={image_file}", "--resume-args=--init_from=resume", "--", *command)
    run = shell.outputs.run_for_array(array)

    eventually(lambda: len(committed_steps(run).get(1, ())) > 25, 200, "the command trains")
    assert len(list(enroot_data_dir.iterdir())) == 2

    eventually(run.finished.exists, 300, "the run finishes")
    first, second = committed_steps(run).values()
    assert (first[0], second[0]) == (0, 200)
    eventually(lambda: not list(enroot_data_dir.iterdir()), 60, "the unpacked images are removed")


@pytest.fixture(scope="module")
def clone(cluster: Workspace, image_file: Path) -> Iterator[Workspace]:
    """A clone with a virtual environment for the image, like the one that `make setup` creates."""
    host_environment, image_environment = cluster.root / ".env", cluster.root / ".env-image"
    host_environment.symlink_to(cluster.env["TFT_ENV"])
    mounts = (cluster.root, REPOSITORY / "launcher", PACKAGES)
    clone = cluster.with_env(
        {
            "TFT_ENV": ".env",
            "TFT_CONTAINER": str(image_file),
            "PYXIS_CONTAINER_MOUNTS": ",".join(f"{folder}:{folder}" for folder in mounts),
        }
    )
    create_venv = ["python3", "-m", "venv", "--without-pip", "--system-site-packages", str(image_environment)]
    clone.sh("srun", "--quiet", f"--container-image={image_file}", *create_venv, timeout=200)
    (packages,) = image_environment.glob("lib/python*/site-packages")
    (packages / "more.pth").write_text(PACKAGES)
    yield clone
    host_environment.unlink()
    shutil.rmtree(image_environment)


def test_replica_groups_train_and_recover_in_pyxis_image(
    clone: Workspace, sandbox: Sandbox, enroot_data_dir: Path
) -> None:
    with start_run(clone, sandbox, submit=["--", "--training.steps=5000"]) as live_run:
        live_run.wait_for_full_quorum()
        rank = live_run.rank(1)
        assert Path(f"/proc/{rank.pid}/root/opt/own/of_image.py").exists()
        assert not Path(f"/proc/{rank.pid}/root{REPOSITORY}/tests").exists(), (
            "only the requested directories may be mounted"
        )
        assert rank.environ()["OMP_NUM_THREADS"] == "1", "the launcher's variables must override the image's"

        crash = live_run.recover_from(lambda: live_run.rank(1).kill())
        assert "was killed by SIGKILL" in crash.why
        assert live_run.state.groups[1].attempt == 2

        # On a requeue, the group finishes its step, and the other group repeats no step.
        failed = live_run.state.groups[0].failed_commits
        copies = [*enroot_data_dir.iterdir()]

        def requeue() -> None:
            clone.sh("scontrol", "requeue", f"{live_run.run.array_job_id}_1")
            eventually(
                lambda: "PENDING" in [job.state for job in sandbox.slurm().jobs(live_run.run.array_job_id)],
                60,
                "the task is pending",
            )
            for copy in copies:  # Slurm may kill pyxis before it removes its unpacked image.
                copy.mkdir(exist_ok=True)

        live_run.recover_from(requeue)
        assert live_run.state.groups[0].failed_commits == failed


def test_two_node_group_trains_in_pyxis_image(clone: Workspace, sandbox: Sandbox) -> None:
    arguments = ("--nodes-per-replica=2", "--", "--training.steps=8")
    with start_run(clone, sandbox, tasks=1, submit=arguments) as live_run:
        eventually(live_run.run.finished.exists, 300, "the run finishes")
        assert live_run.run.manifest().ranks_per_group == 2


def test_doctor_reports_pyxis_image_that_lacks_packages_or_is_corrupt(
    clone: Workspace, image_file: Path, tmp_path: Path
) -> None:
    other = clone.with_env({"TFT_ENV": str(tmp_path / ".env")})
    (tmp_path / ".env").symlink_to(sys.prefix)
    output = other.launcher("doctor", code=1, timeout=200)
    assert f"failed   the image {image_file}: the image lacks torchft-nightly, torchtitan" in output
    assert re.search(r"-> run `srun --nodes=1 .*--container-image=.* make setup", output)

    broken = tmp_path / "broken.sqsh"
    broken.write_text("no image")
    output = clone.with_env({"TFT_CONTAINER": str(broken)}).launcher("doctor", code=1, timeout=200)
    assert f"{broken}: pyxis: failed to create container filesystem for image: {broken}" in output
