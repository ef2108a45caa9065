"""The kit as a package: installed with pip, and used far from any clone."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.release
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel, built from the files that git knows: a build leaves others beside them."""
    source, place = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    known = subprocess.run(["git", "ls-files"], cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout
    for name in known.splitlines():
        if name.partition("/")[0] not in ("tests", "benchmarks"):
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(REPOSITORY / name, source / name, follow_symlinks=False)
    build = [*PIP, "wheel", "--quiet", "--no-deps", "--no-build-isolation", f"--wheel-dir={place}", str(source)]
    subprocess.run(build, timeout=60, check=True)
    return next(place.iterdir())


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment of a user's own, with the wheel. It uses the other packages of this one."""
    folder = tmp_path_factory.mktemp("environment")
    venv.create(folder, symlinks=True)
    packages = next(folder.glob("lib/python*/site-packages"))
    (packages / "others.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    pip = [*PIP, "--python", str(folder / "bin/python")]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", "--no-index", str(wheel)], timeout=60, check=True)
    return folder


def test_the_hooks_of_a_command_are_there(environment: Path) -> None:
    (site,) = environment.glob("lib/python*/site-packages/launcher/train/hooks/site")
    assert (site / "sitecustomize.py").is_file()
    assert os.access(site / "python", os.X_OK)


def test_the_locked_packages_are_among_those_that_the_wheel_allows(environment: Path) -> None:
    metadata = next(environment.glob("lib/python*/site-packages/torchft_slurm_kit-*.dist-info/METADATA"))
    assert "\nRequires-Dist: torch<" in metadata.read_text()
    assert "\nLicense-Expression: BSD-3-Clause\n" in metadata.read_text()
    pip = [*PIP, "--python", str(environment / "bin/python")]
    done = subprocess.run([*pip, "check"], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout


def test_pages_that_a_message_names_can_be_read(environment: Path, tmp_path: Path) -> None:
    launcher = environment / "bin" / "launcher"
    submit = [launcher, "submit", "--recipe", "no-function", "--dry-run"]
    said = subprocess.run(submit, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False).stderr
    assert "(docs/guides/torchtitan.md)" in said
    assert "`launcher init docs`" in said
    subprocess.run([launcher, "init", "docs"], cwd=tmp_path, timeout=60, check=True)
    assert (tmp_path / "docs" / "guides" / "torchtitan.md").is_file()


def test_init_copies_the_entire_manual_from_the_wheel(environment: Path, tmp_path: Path) -> None:
    subprocess.run([environment / "bin" / "launcher", "init", "docs"], cwd=tmp_path, timeout=60, check=True)
    tracked = subprocess.check_output(["git", "ls-files", "docs"], cwd=REPOSITORY, text=True).splitlines()
    copied = {str(path.relative_to(tmp_path)) for path in (tmp_path / "docs").rglob("*") if path.is_file()}
    assert "docs/getting-started/quickstart.md" in copied
    assert copied == set(tracked)


@pytest.mark.slurm
@pytest.mark.timeout(240)
def test_two_groups_train_from_an_empty_folder(
    environment: Path, workspace: Workspace, sandbox: Sandbox, tmp_path: Path
) -> None:
    folder = tmp_path / "my project"
    (folder / "outputs").mkdir(parents=True)
    (folder / "outputs" / "assets").symlink_to(workspace.root / "outputs" / "assets")  # to make them takes a while
    path = f"{environment / 'bin'}:{workspace.env['PATH']}"
    shell = Workspace(folder, {**workspace.env, **sandbox.environment(), "PATH": path})
    del shell.env["TFT_ENV"]

    said = shell.sh("launcher", "submit", "--replicas=2", "--", "--training.steps=2", "--training.global_batch_size=2")
    run = shell.outputs.find(None)
    assert f"  launcher monitor {run.name} " in said
    eventually(run.finished.exists, 180, "the run has finished")
    told = shell.sh("launcher", "monitor", "--once")
    assert "step 2 of 2" in told
    assert [run.manifest().group_size, run.manifest().config] == [
        2,
        str(next(environment.glob("lib/python*/site-packages/launcher/packaged/configs/debug-cpu.toml"))),
    ]
