"""A TOML error is reported with its line and its cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.titan_config import load_toml, parse_job_config

VALID_PREFIX = "[training]\nseq_len = 16\n"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("lr = 0,0008", "lr = 0.5"),
        ("lr = .5", "lr = 0.5"),
        ("enable = True", "enable = true"),
        ("dataset = debug", 'name = "text"'),
        ("dataset = \u201cdebug\u201d", "straight"),
        ('dataset = "debug', "Illegal character"),
        (r'path = "C:\my"', "Unescaped"),
        ("steps: 5", "`key = value`"),
        ("steps =", "`key = value`"),
        ("steps = 5 // few", "Expected newline"),
        ("[model", "Expected ']'"),
        ("```", "remove this Markdown code fence"),
        ("steps\u00a0= 5", "special space character"),
        ("seq_len = 8", "Cannot overwrite a value$"),
        ("[training]", "twice$"),
    ],
)
def test_toml_syntax_error_reports_line_and_cause(tmp_path: Path, line: str, reason: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f"{VALID_PREFIX}{line}\nmore = 5\n")
    with pytest.raises(UsageError, match=rf"c\.toml, line 3: .*{reason}"):
        load_toml(path)


def test_toml_error_at_the_end_of_the_file_suggests_an_unclosed_quote(tmp_path):
    path = tmp_path / "c.toml"
    path.write_text(f"{VALID_PREFIX}dataset = 'debug\nmore = 5\n")
    with pytest.raises(UsageError, match=r"c\.toml, last line: .*unclosed quote or bracket above"):
        load_toml(path)


def test_toml_path_whose_backslashes_become_control_characters_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f'{VALID_PREFIX}dataset_path = "D:\\texts\\new"\n')
    with pytest.raises(
        UsageError, match=r"line 3: dataset_path contains the control character '\\t'.* 'single quotes'"
    ):
        load_toml(path)


def test_each_config_error_is_reported_on_its_own_line(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f"{VALID_PREFIX}stpes = 5\n\n[optimizer]\nlr = 'fast'\n[chekpoint]\nenable = true\nfolder = 'x'\n")
    with pytest.raises(UsageError) as raised:
        parse_job_config(path, [])
    assert [line.partition("c.toml, ")[2] for line in sorted(str(raised.value).splitlines())] == [
        "line 3: training.stpes is not a setting of torchtitan 0.2.2: did you mean training.steps?",
        "line 6: optimizer.lr must be a number, not 'fast'",
        "line 7: [chekpoint] is not a section of torchtitan 0.2.2: did you mean [checkpoint]?",
    ]
