"""Tests of parsing torchtitan configs and flags, and of the resulting error messages."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.titan_config import load_toml, parse_job_config
from tests.support.paths import REPOSITORY

CONFIG = REPOSITORY / "configs" / "llama3.1-8b.toml"


def test_flags_override_config_file() -> None:
    flags = ["--training.steps", "200", "--fault_tolerance.sync_steps=20", "--compile.enable"]
    config = parse_job_config(CONFIG, flags)
    assert (config.training.steps, config.training.global_batch_size) == (200, 64)
    assert (config.fault_tolerance.sync_steps, config.compile.enable) == (20, True)


def test_help_flag_lists_the_flags_with_the_values_of_the_config_and_is_no_error(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit, match=r"^0$"):
        parse_job_config(CONFIG, ["--help"])
    assert re.search(r"--optimizer\.lr .*\n.*default: 0\.0003", capsys.readouterr().out)


def test_parsing_a_config_imports_neither_torch_nor_torchtitan() -> None:
    """This requires a new process, because other tests import torch."""
    code = (
        "import sys\n"
        "from pathlib import Path\n"
        "from launcher.config.titan_config import parse_job_config\n"
        "config = parse_job_config(Path(sys.argv[1]), ['--training.steps', '200'])\n"
        "print(config.training.steps, *{'torch', 'torchtitan'} & set(sys.modules))"
    )
    output = subprocess.check_output([sys.executable, "-c", code, CONFIG], cwd=REPOSITORY, text=True, timeout=60)
    assert output == "200\n"


@pytest.mark.parametrize(
    ("flags", "message"),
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
def test_invalid_torchtitan_flag_is_rejected_with_one_line_error(flags: list[str], message: str) -> None:
    with pytest.raises(UsageError, match=rf"^torchtitan rejected the flags: .*{message}"):
        parse_job_config(CONFIG, flags)


@pytest.mark.parametrize(
    "text",
    ["[training]\nstpes = 5\n", "[training]\nsteps = 'x'\n", "[training]\nsteps = 1.5\n", "[training]\nsteps = true\n"],
)
def test_misspelled_or_wrongly_typed_config_field_is_rejected_with_file_and_line(tmp_path: Path, text: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(text)
    with pytest.raises(UsageError, match=r"c\.toml, line 2: .*(stpes|training\.steps)"):
        parse_job_config(path, [])


def test_misspelled_config_section_is_rejected_with_suggestion(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[trainig]\nsteps = 5\nseq_len = 16\n")
    with pytest.raises(
        UsageError, match=r"c\.toml, line 1: \[trainig\] is not a section .*: did you mean \[training\]\?$"
    ):
        parse_job_config(path, [])


def test_config_value_of_wrong_type_is_rejected_with_expected_type(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[training]\nsteps = 'many'\n")
    with pytest.raises(UsageError, match=r"training\.steps must be an integer, not '?many"):
        parse_job_config(path, [])


def test_integer_is_accepted_for_float_config_field(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[training]\nmax_norm = 2\n[model.sizes]\nrope_theta = 10000\n")
    config = parse_job_config(path, [])
    assert (config.training.max_norm, config.model.sizes.rope_theta) == (2, 10000)


def test_invalid_flag_error_is_one_plain_line_when_color_is_forced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    with pytest.raises(UsageError) as raised:
        parse_job_config(CONFIG, ["--training.stepss", "100"])
    assert re.search(r"flags: training.stepss is not a setting .*: did you mean training.steps\?$", str(raised.value))


def test_custom_config_module_that_defines_no_jobconfig_class_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text('[job]\ncustom_config_module = "os"\n')
    with pytest.raises(UsageError, match=r"c\.toml: module 'os' has no attribute 'JobConfig'"):
        parse_job_config(path, [])


def test_custom_config_module_can_extend_torchtitan_classes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    ("text", "message"),
    [(b"# caf\xe9", "cannot be read: line 1 is not valid UTF-8"), (b"steps = 5", "steps must be inside a section")],
)
def test_load_toml_rejects_invalid_utf8_and_keys_outside_sections(tmp_path: Path, text: bytes, message: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(text)
    with pytest.raises(UsageError, match=rf"c\.toml.* {message}"):
        load_toml(path)
