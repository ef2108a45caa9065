"""Images that pyxis runs, with pyxis and enroot themselves.

No registry of packages has them. Build both from their sources, and have enroot in PATH, and in ``PYXIS`` the path of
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
def unpacked(sandbox: Sandbox) -> Iterator[Path]:
    """The folder in which the images are unpacked: in memory, which is faster. The Slurm has pyxis meanwhile."""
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
def packed(unpacked: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An image with torch."""
    folder = tmp_path_factory.mktemp("images")
    file = folder / "torch.sqsh"
    pack = ["mksquashfs", str(image.build_image(folder / "root")), str(file), "-comp", "lz4", "-quiet", "-no-progress"]
    subprocess.run(pack, check=True)
    return file


def test_a_command_comes_back_on_two_nodes_and_leaves_no_image(
    cluster: Workspace, unpacked: Path, packed: Path, tmp_path: Path
) -> None:
    shell = cluster.with_env({"PYXIS_CONTAINER_MOUNTS": f"{REPOSITORY}:{REPOSITORY},{tmp_path}:{tmp_path}"})
    del shell.env["TFT_RANKS_PER_NODE"]
    schedule_signal(tmp_path, 205, 0, signal.SIGKILL)
    flags = [f"--out_dir={tmp_path}", "--eval_interval=20", "--max_iters=300", "--pause=0.05"]
    command = ["torchrun", "--nnodes=2", "--nproc-per-node=1", str(NANOGPT_SCRIPT), *flags]
    array = submit_run(shell, f"--container={packed}", "--resume-args=--init_from=resume", "--", *command)
    run = shell.outputs.run_for_array(array)

    eventually(lambda: len(committed_steps(run).get(1, ())) > 25, 200, "it trains")
    assert len(list(unpacked.iterdir())) == 2

    eventually(run.finished.exists, 300, "it trains to the last step")
    first, second = committed_steps(run).values()
    assert (first[0], second[0]) == (0, 200)
    eventually(lambda: not list(unpacked.iterdir()), 60, "no image stays on a node")


@pytest.fixture(scope="module")
def clone(cluster: Workspace, packed: Path) -> Iterator[Workspace]:
    """A clone with an environment for the image, as `make setup` makes it there."""
    own, inside = cluster.root / ".env", cluster.root / ".env-image"
    own.symlink_to(cluster.env["TFT_ENV"])
    shown = (cluster.root, REPOSITORY / "launcher", PACKAGES)
    clone = cluster.with_env(
        {
            "TFT_ENV": ".env",
            "TFT_CONTAINER": str(packed),
            "PYXIS_CONTAINER_MOUNTS": ",".join(f"{folder}:{folder}" for folder in shown),
        }
    )
    make = ["python3", "-m", "venv", "--without-pip", "--system-site-packages", str(inside)]
    clone.sh("srun", "--quiet", f"--container-image={packed}", *make, timeout=200)
    (packages,) = inside.glob("lib/python*/site-packages")
    (packages / "more.pth").write_text(PACKAGES)
    yield clone
    own.unlink()
    shutil.rmtree(inside)


def test_replica_groups_train_in_the_image_and_come_back(clone: Workspace, sandbox: Sandbox, unpacked: Path) -> None:
    with start_run(clone, sandbox, submit=["--", "--training.steps=5000"]) as going:
        going.wait_for_full_quorum()
        rank = going.rank(1)
        assert Path(f"/proc/{rank.pid}/root/opt/own/of_image.py").exists()
        assert not Path(f"/proc/{rank.pid}/root{REPOSITORY}/tests").exists(), "it sees what was asked for"
        assert rank.environ()["OMP_NUM_THREADS"] == "1", "what this kit sets wins"

        crash = going.recover_from(lambda: going.rank(1).kill())
        assert "was killed by SIGKILL" in crash.why
        assert going.state.groups[1].attempt == 2

        # Slurm wants the node: the group finishes its step, and the other one repeats none.
        failed = going.state.groups[0].failed_commits
        copies = [*unpacked.iterdir()]

        def requeue() -> None:
            clone.sh("scontrol", "requeue", f"{going.run.array_job_id}_1")
            eventually(
                lambda: "PENDING" in [job.state for job in sandbox.slurm().jobs(going.run.array_job_id)], 60, "it waits"
            )
            for copy in copies:  # Slurm may have killed pyxis before it had removed its own
                copy.mkdir(exist_ok=True)

        going.recover_from(requeue)
        assert going.state.groups[0].failed_commits == failed


def test_groups_of_several_nodes_train_in_the_image(clone: Workspace, sandbox: Sandbox) -> None:
    words = ("--nodes-per-replica=2", "--", "--training.steps=8")
    with start_run(clone, sandbox, tasks=1, submit=words) as going:
        eventually(going.run.finished.exists, 300, "it trains to the last step")
        assert going.run.manifest().ranks_per_group == 2


def test_the_doctor_says_what_an_image_lacks(clone: Workspace, packed: Path, tmp_path: Path) -> None:
    other = clone.with_env({"TFT_ENV": str(tmp_path / ".env")})
    (tmp_path / ".env").symlink_to(sys.prefix)
    told = other.launcher("doctor", code=1, timeout=200)
    assert f"failed   the image {packed}: the image lacks torchft-nightly, torchtitan" in told
    assert re.search(r"-> run `srun --nodes=1 .*--container-image=.* make setup", told)

    broken = tmp_path / "broken.sqsh"
    broken.write_text("no image")
    told = clone.with_env({"TFT_CONTAINER": str(broken)}).launcher("doctor", code=1, timeout=200)
    assert f"{broken}: pyxis: failed to create container filesystem for image: {broken}" in told
