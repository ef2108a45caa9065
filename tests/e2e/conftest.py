"""A workspace of its own and a real Slurm for the end-to-end tests."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from launcher.data.assets import debug
from launcher.run import Outputs, RunDir
from launcher.tools.sandbox import Sandbox
from tests.conftest import REPOSITORY

#: How many lines of each log the report of a failed test includes.
LOG_TAIL_LINES = 40


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the Slurm and run logs that were written during a failed test to its report."""
    report = yield
    if report.failed and call.when == "call":
        fixtures = getattr(item, "funcargs", {}).values()
        folders = {each.folder / "log" for each in fixtures if isinstance(each, Sandbox)}
        folders |= {each.outputs.torchft for each in fixtures if isinstance(each, Workspace)}
        report.sections += [(f"logs in {folder}", log_tails(folder, call.start)) for folder in sorted(folders)]
    return report


def log_tails(folder: Path, since: float) -> str:
    """Return the last lines of each log below ``folder`` that was modified after the time ``since``."""
    tails = []
    for path in sorted(folder.rglob("*")):
        if path.suffix in (".log", ".out", ".err") and path.parent.name != ".slurm":  # Run directories link to those.
            with contextlib.suppress(OSError):
                if path.stat().st_mtime >= since:
                    lines = path.read_text(errors="replace").splitlines()
                    tails += [f"==> {path.relative_to(folder)} <==", *lines[-LOG_TAIL_LINES:]]
    return "\n".join(tails)


@dataclass(frozen=True)
class Workspace:
    """A clone of the repository as a user has it: everything that runs write stays in it."""

    root: Path
    env: dict[str, str]

    @property
    def outputs(self) -> Outputs:
        return Outputs(self.root / "outputs")

    def having(self, settings: Mapping[str, str]) -> Workspace:
        """The same, with more set in the environment."""
        return Workspace(self.root, {**self.env, **settings})

    def sh(self, *argv: str, code: int = 0, timeout: float = 60) -> str:
        """Run a command in the workspace; its output, standard error too."""
        done = subprocess.run(
            argv,
            cwd=self.root,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
        )
        assert done.returncode == code, f"{argv} gave {done.returncode}:\n{done.stdout}"
        return done.stdout

    def launcher(self, *argv: str, code: int = 0, timeout: float = 120) -> str:
        return self.sh(sys.executable, "-m", "launcher", *argv, code=code, timeout=timeout)


#: A Llama whose steps need little time. (Half of the cost of a step grows with the number of parameters.)
TINY = """
from torchtitan.models.llama3 import TransformerModelArgs, llama3_args

llama3_args["tiny"] = TransformerModelArgs(dim=64, n_layers=1, n_heads=4, vocab_size=2048)
"""


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    root = tmp_path_factory.mktemp("clone")
    for name in ("launcher", "examples"):
        (root / name).symlink_to(REPOSITORY / name)
    shutil.copytree(REPOSITORY / "configs", root / "configs")
    (root / "tiny_llama.py").write_text(TINY)
    config = root / "configs" / "debug-cpu.toml"
    text = config.read_text().replace('"debugmodel"', '"tiny"').replace("seq_len = 128", "seq_len = 32")
    text = text.replace("global_batch_size = 6", "global_batch_size = 4")
    config.write_text(text + '\n[experimental]\ncustom_import = "tiny_llama"\n')
    shutil.copytree(REPOSITORY / "slurm", root / "slurm")  # a test adds a script of its own
    for script in REPOSITORY.glob("*.sh"):
        (root / script.name).write_bytes(script.read_bytes())
    (root / "outputs" / "torchft" / ".slurm").mkdir(parents=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(debug, "CORPUS_CHARS", debug.CORPUS_CHARS // 10)
        debug.build_debug_corpus(root / "outputs")
    kept = {k: os.environ[k] for k in ("PATH", "HOME", "LANG", "TZ") if k in os.environ}
    binaries = Path(sys.executable).parent
    kept["PATH"] = f"{binaries}:{kept.get('PATH', '')}"
    return Workspace(root, kept | wandb_isolation | {"TFT_ENV": str(binaries.parent)})


@pytest.fixture(scope="session")
def sandbox() -> Iterator[Sandbox]:
    """A Slurm of five nodes. Tests leave no job in it, and no node down."""
    if os.geteuid() != 0:
        pytest.skip("a Slurm sandbox needs root")
    sandbox = Sandbox(Path(f"/run/tft-test-{os.getpid()}"))
    sandbox.up(5)
    yield sandbox
    sandbox.down()


@pytest.fixture(scope="module")
def cluster(workspace: Workspace, sandbox: Sandbox) -> Workspace:
    """The workspace, with a shell environment that points at the sandbox. All its nodes are up, also if a test of
    another module has failed and left one down."""
    slurm = sandbox.slurm()
    shutil.rmtree(workspace.outputs.nodes, ignore_errors=True)  # those tests have broken them on purpose
    for node in slurm.nodes():
        if re.match("down|drain", node.state):
            slurm.set_node_state(node.name, "RESUME")
    return workspace.having(sandbox.environment())


class Terminal:
    """A terminal in which a run without Slurm trains."""

    def __init__(self, shell: Workspace, log: Path, *words: str) -> None:
        self._log, self._outputs = log, shell.outputs
        command = [sys.executable, "-m", "launcher", "submit", "--cluster=local", *words]
        with log.open("w") as out:
            self.process = subprocess.Popen(
                command, cwd=shell.root, env=shell.env, stdin=subprocess.DEVNULL, stdout=out,
                stderr=out, start_new_session=True,
            )  # fmt: skip

    def shows(self, text: str, seconds: float = 90) -> None:
        eventually(lambda: text in self.text, seconds, text)

    @property
    def text(self) -> str:
        return self._log.read_text()

    def run(self) -> RunDir:
        self.shows("press Ctrl-C to stop it")
        (name,) = re.findall(r"^run (\S+): ", self.text, re.MULTILINE)
        return self._outputs.find(name)


def eventually(condition: Callable[[], object], seconds: float, what: str) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        time.sleep(0.3)


def processes_mentioning(text: str) -> list[str]:
    """Command lines of live processes that carry ``text`` in arguments or environment."""
    found = []
    for process in psutil.process_iter():
        try:
            words = [*process.cmdline(), *process.environ().values()]
            if process.pid != os.getpid() and any(text in word for word in words):
                found.append(f"{process.pid} {' '.join(process.cmdline())[:100]}")
        except (psutil.Error, OSError):
            continue
    return found
