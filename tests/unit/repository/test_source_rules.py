"""Rules about the repository itself: scripts, imports, and what must never be imported."""

import ast
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from launcher.settings import resolve_settings
from tests.support.paths import REPOSITORY

SCRIPTS = sorted([*REPOSITORY.glob("*.sh"), *REPOSITORY.glob("slurm/*.s*")])
#: Those whose tasks train.
JOBS = [*sorted(REPOSITORY.glob("*.sh")), REPOSITORY / "slurm" / "replica-group.sbatch"]
LAUNCHER = REPOSITORY / "launcher"
#: Folders and single modules of the control plane, from the bottom up: each imports only what stands before it.
ORDER = [
    "__init__",
    "common",
    "settings",
    "options",
    "run",
    "mailbox",
    "wandb_run",
    "run_jobs",
    "slurm",
    "checkpoints",
    "data",
    "preflight",
    "lighthouse",
    "monitor",
    "recovery",
    "node",
    "own_command",
    "replica_group",
    "task",
    "jobs",
    "tools",
    "cli",
    "__main__",
    "model",  # for programs of users: the kit must not import it
]
#: They start the ranks, and ask them.
NEXT_TO_RANKS = {"recovery", "node", "own_command", "replica_group"}


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)
def test_slurm_reads_every_header_line(script: Path) -> None:
    """sbatch ignores, in silence, each #SBATCH line after the first command."""
    lines = script.read_text().splitlines()
    command = next((i for i, text in enumerate(lines) if text.strip() and text[0] != "#"), len(lines))
    late = [i + 1 for i, text in enumerate(lines) if text.startswith("#SBATCH") and i > command]
    assert not late, f"#SBATCH after the first command (line {command + 1}): {late}"


@pytest.mark.parametrize("script", JOBS, ids=lambda path: path.name)
def test_job_scripts_keep_their_logs_over_a_requeue(script: Path) -> None:
    text = script.read_text()
    for line in ("--requeue", "--open-mode=append", "--exclusive", "--mem=0"):
        assert f"#SBATCH {line}\n" in text
    for path in re.findall(r"#SBATCH --(?:output|error)=(\S+)/[^/]+\n", text):
        assert (REPOSITORY / path / ".gitkeep").exists(), "Slurm does not create this folder"


def test_groups_that_share_a_node_do_not_contradict_the_job_scripts() -> None:
    """The scripts say `--exclusive`. Since Slurm 23.02, sbatch ends if `--oversubscribe` is there, too."""
    flags = resolve_settings({"method": "ddp"}, {}).to_sbatch_flags()
    assert "--exclusive=oversubscribe" in flags
    assert "--oversubscribe" not in flags


@pytest.mark.parametrize("script", sorted(REPOSITORY.glob("*.sh")), ids=lambda path: path.name)
def test_job_scripts_take_several_nodes(script: Path) -> None:
    """With a number of tasks in the header, sbatch cuts `--nodes=2` to one, with a mere warning."""
    text = script.read_text()
    assert "#SBATCH --ntasks-per-node=1\n#SBATCH --gpus-per-node=8\n" in text
    assert not re.search(r"#SBATCH --(ntasks|gpus-per-task)=", text)


def imports(path: Path) -> set[str]:
    """Folders and single modules of the launcher that ``path`` imports, anywhere in it."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module == "launcher":
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("launcher."):
            found.add(str(node.module).split(".")[1])
    return found


def test_imports_go_one_way() -> None:
    modules = {path.parent.name: [*path.parent.rglob("*.py")] for path in LAUNCHER.glob("*/__init__.py")}
    modules |= {path.stem: [path] for path in LAUNCHER.glob("*.py")}
    modules.pop("train")
    assert set(modules) == set(ORDER), "ORDER must name every folder of the control plane"
    del modules["__init__"]  # the package's face: it gives what stands behind, when asked

    for name, paths in modules.items():
        others = set().union(*map(imports, paths)) - {name}
        assert "train" not in others or name in {*NEXT_TO_RANKS, "tools"}, f"{name} imports what needs torch"
        later = {other for other in others - {"train"} if ORDER.index(other) > ORDER.index(name)}
        assert not later, f"{name} imports {later}, which stand after it"


def imported_files(path: Path) -> set[Path]:
    """Files of the launcher that ``path`` imports, anywhere in it."""
    found: set[Path] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("launcher"):
            module = REPOSITORY.joinpath(*str(node.module).split("."))
            for alias in node.names:
                places = (module / f"{alias.name}.py", module / alias.name / "__init__.py", module.with_suffix(".py"))
                found.add(next(filter(Path.is_file, places), module / "__init__.py"))
    return found


def test_no_two_modules_have_the_same_name() -> None:
    """Whoever reads a name in a traceback or a search should know the file."""
    names = [path.name for path in LAUNCHER.rglob("*.py") if "packaged" not in path.parts and path.stem != "__init__"]
    assert sorted(names) == sorted(set(names))


def test_a_docstring_names_its_subject() -> None:
    """Who comes to it by a search has not read the line above."""
    riddle = re.compile(r'^\s*(?:"""|#: )(?:Those|The same|That)\b.*', re.MULTILINE)
    files = [path for path in LAUNCHER.rglob("*.py") if "packaged" not in path.parts]
    assert [f"{path.name}: {found}" for path in files for found in riddle.findall(path.read_text())] == []


def test_no_files_import_each_other() -> None:
    """Whoever reads one of them would have to read all."""
    imported = {path: imported_files(path) for path in LAUNCHER.rglob("*.py") if "packaged" not in path.parts}

    def reached(path: Path) -> set[Path]:
        found: set[Path] = set()
        left = [path]
        while left:
            new = imported[left.pop()] - found
            found |= new
            left += new
        return found

    assert not [str(path.relative_to(LAUNCHER)) for path in imported if path in reached(path)]


def test_only_the_listed_core_modules_import_optional_features() -> None:
    features = tomllib.loads(Path(__file__).with_name("optional_features.toml").read_text())
    files = {path for path in LAUNCHER.rglob("*.py") if "packaged" not in path.parts}
    files_of = {
        feature: {path for name in entry["files"] for path in files if path.is_relative_to(LAUNCHER / name)}
        for feature, entry in features.items()
    }
    imported = {path: imported_files(path) for path in files.difference(*files_of.values())}

    for feature, entry in features.items():
        assert all((LAUNCHER / name).exists() for name in entry["files"]), feature
        importers = {str(path.relative_to(LAUNCHER)) for path, others in imported.items() if others & files_of[feature]}
        assert importers == set(entry["imported_by"]), feature


def test_the_index_of_a_folder_names_files_that_are_there() -> None:
    for index in LAUNCHER.rglob("__init__.py"):
        named = re.findall(r"`(\w+\.py)`", ast.get_docstring(ast.parse(index.read_text())) or "")
        gone = [name for name in named if not next(index.parent.rglob(name), None)]
        assert not gone, index


def test_the_training_plane_knows_almost_nothing_of_the_control_plane() -> None:
    allowed = {
        *("checkpoints/on_disk", "checkpoints/hf_model", "preflight/extra_fields", "preflight/recipes", "wandb_run"),
        "checkpoints/export_defaults",
        *("common/startup", "common/exit_causes", "common/errors", "common/events", "common/files", "common/network"),
        *("common/secret", "common/transport", "common/output", "common/parent", "common/plan", "common/text_files"),
        *("common/infiniband", "common/launcher_log", "common/nvml", "common/presence"),
        *("common/import_paths", "preflight/user_modules"),
    }
    for path in (LAUNCHER / "train").rglob("*.py"):
        names = {str(other.relative_to(LAUNCHER).with_suffix("")) for other in imported_files(path)}
        others = {name for name in names if not name.startswith(("train/", "data/"))}
        # A recipe has the settings of torchtitan 0.2.2, which only `preflight/titan_config.py` reads beside a newer
        # version.
        assert others <= allowed | ({"preflight/titan_config"} if path.parent.name == "titan4" else set()), path.name
        if path.parent.name not in ("titan", "titan4"):
            assert not re.search(r"^\s*(from|import) torchtitan", path.read_text(), re.M), path.name


def test_the_launchers_commands_never_import_torch(tmp_path: Path) -> None:
    code = (
        "import contextlib, sys\nfrom launcher.cli import main\n"
        "for command in ('--help', 'lighthouse status', 'monitor --once', 'doctor --no-job'):\n"
        "    sys.argv = ['launcher', *command.split()]\n"
        "    with contextlib.suppress(SystemExit): main()\n"
        "    heavy = {'torch', 'numpy', 'matplotlib', 'torchft', 'torchtitan', 'wandb'}\n"
        "    assert not heavy & set(sys.modules), command"
    )

    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=REPOSITORY,
        env={"TFT_OUTPUTS": str(tmp_path), "PATH": ""},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    assert done.returncode == 0, done.stderr


def test_nothing_names_a_machine_or_a_registry() -> None:
    tracked = subprocess.run(
        ["git", "ls-files", "-z"], cwd=REPOSITORY, capture_output=True, text=True, check=True
    ).stdout.split("\0")

    for name in filter(None, tracked):
        path = REPOSITORY / name
        if path.is_file() and path != Path(__file__):
            text = path.read_text(errors="replace")
            assert f"{REPOSITORY}/" not in text, name
            assert "hf_" + "token=" not in text.lower(), name
