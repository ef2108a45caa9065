"""Install the wheel with pip, and use it outside any clone."""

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
from tests.gpu import simulated
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.release
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel that is built from a copy of the tracked files, because a build leaves files in its source tree."""
    source, wheel_dir = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    tracked = subprocess.run(["git", "ls-files"], cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout
    for name in tracked.splitlines():
        if name.partition("/")[0] not in ("tests", "benchmarks"):
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(REPOSITORY / name, source / name, follow_symlinks=False)
    build = [*PIP, "wheel", "-v", "--no-deps", "--no-build-isolation", f"--wheel-dir={wheel_dir}", str(source)]
    result = subprocess.run(build, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert "Package would be ignored" not in result.stdout + result.stderr
    return next(wheel_dir.iterdir())


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A separate virtual environment with the wheel installed. It uses the tests' packages as dependencies."""
    return create_environment(tmp_path_factory.mktemp("environment"), str(wheel))


def create_environment(folder: Path, requirement: str) -> Path:
    """Install only ``requirement`` in a new environment, which imports its dependencies from the current one.

    Python does not read the ``.pth`` files of a directory that a ``.pth`` file adds, so the checkout stays hidden.
    """
    venv.create(folder, symlinks=True)
    packages = next(folder.glob("lib/python*/site-packages"))
    (packages / "others.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    pip = [*PIP, "--python", str(folder / "bin/python")]
    flags = ["--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--ignore-installed"]
    subprocess.run([*pip, "install", *flags, requirement], timeout=240, check=True)
    return folder


def test_wheel_contains_hooks_and_executable_python_wrapper(environment: Path) -> None:
    (site,) = environment.glob("lib/python*/site-packages/launcher/extras/hooks/site")
    assert (site / "sitecustomize.py").is_file()
    assert os.access(site / "python", os.X_OK)


def test_locked_packages_satisfy_wheel_requirements(environment: Path) -> None:
    metadata = next(environment.glob("lib/python*/site-packages/torchft_slurm_kit-*.dist-info/METADATA"))
    assert "\nRequires-Dist: torch<" in metadata.read_text()
    assert "\nLicense-Expression: BSD-3-Clause\n" in metadata.read_text()
    pip = [*PIP, "--python", str(environment / "bin/python")]
    result = subprocess.run([*pip, "check"], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stdout


def test_init_docs_command_copies_manual_page_that_submit_error_refers_to(environment: Path, tmp_path: Path) -> None:
    launcher = environment / "bin" / "launcher"
    submit = [launcher, "submit", "--recipe", "no-function", "--dry-run"]
    output = subprocess.run(submit, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False).stderr
    assert "(docs/guides/torchtitan.md)" in output
    assert "`launcher init docs`" in output
    subprocess.run([launcher, "init", "docs"], cwd=tmp_path, timeout=60, check=True)
    assert (tmp_path / "docs" / "guides" / "torchtitan.md").is_file()


def test_wheel_contains_the_requirements_that_the_error_of_a_recipe_names(environment: Path, tmp_path: Path) -> None:
    code = "from launcher.config.recipes import REQUIREMENTS_FILE; print(REQUIREMENTS_FILE.read_text())"
    command = [environment / "bin" / "python", "-c", code]
    assert "torchtitan==" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60)


def test_init_docs_copies_entire_manual_from_wheel(environment: Path, tmp_path: Path) -> None:
    subprocess.run([environment / "bin" / "launcher", "init", "docs"], cwd=tmp_path, timeout=60, check=True)
    tracked = subprocess.check_output(["git", "ls-files", "docs"], cwd=REPOSITORY, text=True).splitlines()
    copied = {str(path.relative_to(tmp_path)) for path in (tmp_path / "docs").rglob("*") if path.is_file()}
    assert "docs/getting-started/tutorial.md" in copied
    assert copied == set(tracked)


@pytest.mark.slurm
@pytest.mark.timeout(240)
def test_installed_launcher_trains_two_groups_in_empty_directory(
    environment: Path, workspace: Workspace, sandbox: Sandbox, tmp_path: Path
) -> None:
    folder = tmp_path / "my project"
    (folder / "outputs").mkdir(parents=True)
    # Building the assets would be slow.
    (folder / "outputs" / "assets").symlink_to(workspace.root / "outputs" / "assets")
    path = f"{environment / 'bin'}:{workspace.env['PATH']}"
    shell = Workspace(folder, {**workspace.env, **sandbox.environment(), "PATH": path})
    del shell.env["TFT_ENV"]

    output = shell.sh(
        "launcher", "submit", "--replicas=2", "--", "--training.steps=2", "--training.global_batch_size=2"
    )
    run = shell.outputs.find(None)
    assert f"  launcher monitor {run.name} " in output
    eventually(run.finished.exists, 180, "the run finishes")
    status = shell.sh("launcher", "monitor", "--once")
    assert "step 2 of 2" in status
    assert [run.manifest().group_size, run.manifest().config] == [
        2,
        str(next(environment.glob("lib/python*/site-packages/launcher/packaged/configs/debug-cpu.toml"))),
    ]


@pytest.fixture(scope="module", params=["wheel", "git"])
def installation(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with the package, installed from the wheel or from a git URL of the latest commit."""
    if request.param == "wheel":
        return Path(request.getfixturevalue("environment"))
    return create_environment(tmp_path_factory.mktemp("environment"), f"git+{REPOSITORY.as_uri()}")


@pytest.fixture
def empty_project(installation: Path, tmp_path: Path, wandb_isolation: dict[str, str]) -> Workspace:
    """An empty directory, with a shell in which only the installed package is importable."""
    env = {"PATH": f"{installation / 'bin'}:{os.environ['PATH']}", "HOME": str(tmp_path), **wandb_isolation}
    (tmp_path / "my project").mkdir()
    shell = Workspace(tmp_path / "my project", env)
    assert shell.sh("python", "-c", "import launcher; print(launcher.__file__)").startswith(str(installation))
    assert "No module named" in shell.sh("python", "-c", "import benchmarks", code=1)
    return shell


@pytest.mark.timeout(900)
def test_demo_from_installed_wheel_ends_with_bit_identical_weights(empty_project: Workspace) -> None:
    assert "bit for bit" in empty_project.sh("launcher", "demo", timeout=840)


@pytest.mark.gpu
@pytest.mark.timeout(900)
def test_installed_gpu_check_passes_on_simulated_gpus(
    empty_project: Workspace, installation: Path, gpus: dict[str, str], tmp_path: Path
) -> None:
    # The simulator is copied, because the checkout must stay off the import path.
    simulator = tmp_path / "simulator"
    shutil.copytree(REPOSITORY / "tests" / "gpu", simulator / "tests" / "gpu")
    (installation / simulated.CACHE.name).symlink_to(simulated.CACHE)
    path = f"{simulator}:{simulator / 'tests/gpu/site'}"
    shell = empty_project.with_env(
        {"SIMULATED_GPU": gpus["SIMULATED_GPU"], "CUDA_VISIBLE_DEVICES": "0,1", "PYTHONPATH": path}
    )

    shell.sh("launcher", "gpu-check", "--cluster=local", "--small", "--patience=5", timeout=840)

    assert "**None of 5 checks failed**" in shell.outputs.gpu_check_report.read_text()
    assert not list(installation.glob("lib/python*/site-packages/outputs"))
