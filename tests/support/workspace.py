"""A clone of the repository in which tests run the launcher as a user does."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from launcher.data.assets import debug
from launcher.run import Outputs, RunDir
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

#: A Llama whose steps need little time. (Half of the cost of a step grows with the number of parameters.)
TINY = """
from torchtitan.models.llama3 import TransformerModelArgs, llama3_args

llama3_args["tiny"] = TransformerModelArgs(dim=64, n_layers=1, n_heads=4, vocab_size=2048)
"""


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
