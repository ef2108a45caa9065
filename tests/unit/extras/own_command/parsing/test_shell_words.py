"""Tests of `launcher/extras/own_command/parsing/shell_words.py`."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from launcher.extras.own_command.parsing.shell_words import executable_argv


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (["A=1", "B=two words", "printenv", "A", "B"], "1\ntwo words\n"),
        (["eval", "echo 'a  b' | tr a c"], "c  b\n"),
        (["A=1", "eval", "echo", "$A"], "1\n"),
        (["exec", "echo", "$A"], "$A\n"),
        (["greet", "a b"], "hello a b\n"),
        (["./no-shebang", "a b"], "a b\n"),
    ],
)
def test_user_command_may_be_env_assignment_shell_builtin_function_or_script_without_shebang(
    tmp_path: Path, words: list[str], output: str
) -> None:
    (tmp_path / "no-shebang").write_text('echo "$1"\n')
    (tmp_path / "no-shebang").chmod(0o755)
    env = {**os.environ, "BASH_FUNC_greet%%": '() { echo hello "$1"; }'}
    command = executable_argv([word.replace("./", f"{tmp_path}/") for word in words], env)
    assert subprocess.run(command, env=env, capture_output=True, text=True, timeout=20, check=True).stdout == output
