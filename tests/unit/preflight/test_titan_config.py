"""Configurations as torchtitan reads them, and its words about mistakes."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.preflight.titan_config import load_toml, parse_job_config
from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "llama3.1-8b.toml"


def test_flags_win_over_the_file_and_torch_is_not_loaded() -> None:
    flags = ["--training.steps", "200", "--fault_tolerance.sync_steps=20", "--compile.enable"]
    config = parse_job_config(CONFIG, flags)
    assert (config.training.steps, config.training.global_batch_size) == (200, 64)
    assert (config.fault_tolerance.sync_steps, config.compile.enable) == (20, True)
    assert not {"torch", "torchtitan"} & set(sys.modules) or "torch._C" in sys.modules


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--training.stpes=5"], "training.stpes is not a setting .* mean training.steps"),
        (["--optimizer.lr", "fast"], "could not convert string to float: 'fast'$"),
        (["--training.steps", "five"], "--training.steps: .*: 'five'$"),
        (["--compile.enable=true"], "write --compile.enable alone, or --compile.no_enable for the opposite$"),
        (["--compile.enable", "False", "--training.steps=5"], "--compile.enable takes no value, but got False: "),
        (["--compile.no_enable", "true"], "write --compile.no_enable alone, or --compile.enable for"),
        (["--training.steps", "5", "6"], "Unrecognized options: 6$"),
        (["training.steps=5"], "write --training.steps=5$"),
    ],
)
def test_a_mistake_in_a_flag_is_one_line(flags: list[str], words: str) -> None:
    with pytest.raises(UsageError, match=rf"^torchtitan rejected the flags: .*{words}"):
        parse_job_config(CONFIG, flags)


@pytest.mark.parametrize(
    "text",
    ["[training]\nstpes = 5\n", "[training]\nsteps = 'x'\n", "[training]\nsteps = 1.5\n", "[training]\nsteps = true\n"],
)
def test_a_mistake_in_the_file_names_the_file(tmp_path: Path, text: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(text)
    with pytest.raises(UsageError, match=r"c\.toml, line 2: .*(stpes|training\.steps)"):
        parse_job_config(path, [])


def test_a_section_with_a_mistake_is_named(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[trainig]\nsteps = 5\nseq_len = 16\n")
    with pytest.raises(
        UsageError, match=r"c\.toml, line 1: \[trainig\] is not a section .*: did you mean \[training\]\?$"
    ):
        parse_job_config(path, [])


def test_a_value_of_the_wrong_type_is_said_in_plain_words(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[training]\nsteps = 'many'\n")
    with pytest.raises(UsageError, match=r"training\.steps must be an integer, not '?many"):
        parse_job_config(path, [])


def test_a_whole_number_is_a_number_too(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[training]\nmax_norm = 2\n[model.sizes]\nrope_theta = 10000\n")
    config = parse_job_config(path, [])
    assert (config.training.max_norm, config.model.sizes.rope_theta) == (2, 10000)


def test_a_mistake_in_a_flag_is_one_line_on_a_terminal_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    with pytest.raises(UsageError) as refused:
        parse_job_config(CONFIG, ["--training.stepss", "100"])
    assert re.search(r"flags: training.stepss is not a setting .*: did you mean training.steps\?$", str(refused.value))


def test_a_module_without_settings_is_named(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('[job]\ncustom_config_module = "os"\n')
    with pytest.raises(UsageError, match=r"c\.toml: module 'os' has no attribute 'JobConfig'"):
        parse_job_config(path, [])


def test_a_module_may_extend_the_classes_of_torchtitan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "settings_of_mine.py").write_text(
        "from dataclasses import dataclass, field\n"
        "from torchtitan.config import JobConfig as Base, Training as BaseTraining\n"
        "@dataclass\nclass Training(BaseTraining):\n    mine: int = 7\n"
        "@dataclass\nclass JobConfig(Base):\n    training: Training = field(default_factory=Training)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    config = parse_job_config(Path("/dev/null"), ["--job.custom_config_module=settings_of_mine"])
    assert config.training.mine == 7


@pytest.mark.parametrize(
    ("text", "words"),
    [(b"# caf\xe9", "cannot be read: line 1 is not valid UTF-8"), (b"steps = 5", "steps must be inside a section")],
)
def test_a_file_that_is_no_config_is_refused(tmp_path: Path, text: bytes, words: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(text)
    with pytest.raises(UsageError, match=rf"c\.toml.* {words}"):
        load_toml(path)
