"""A TOML error is reported with its line number and its most likely cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.titan_config import load_toml, parse_job_config

VALID_PREFIX = "[training]\nseq_len = 16\n"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("lr = 0,0008", "cannot contain a comma"),
        ("steps = 10,000", "cannot contain a comma"),
        ("lr = .5", "before and after the decimal point"),
        ("lr = 8.e-4", "before and after the decimal point"),
        ("enable = True", "lowercase"),
        ("enable = yes", "true or false"),
        ("seed = None", "no null value"),
        ("dataset = debug", "needs quotes"),
        ("dataset = debug # 5", "needs quotes"),
        ("dataset = \u201cdebug\u201d", "straight"),
        ('dataset = "debug', "unterminated string"),
        ("dataset = 'debug", "unterminated string"),
        ('dataset = debug"', "needs quotes"),
        ('flavor = 8B"', "quotation mark is missing"),
        ('a = ["b", "c]', "quotation mark is missing"),
        ('a = ["b, "c"]', "quotation mark is missing"),
        ('a = "say "no""', "ends at its second quote"),
        ("a = [b, c]", "needs quotes"),
        (r'path = "C:\my"', "single quotes"),
        ("steps: 5", "not `key: value`"),
        ("steps 5", "expected `key = value`"),
        ("steps =", "missing"),
        ("steps = 5;", "punctuation after the value: delete it"),
        ("steps = 5 // few", "a comment starts with #"),
        ("steps = 5 steps", "only a comment"),
        ("[model", "must end with ]"),
        ("model:", "in brackets"),
        ("```", "remove this Markdown code fence"),
        ("steps\u00a0= 5", "special space character"),
        ("seq_len = 8", "duplicate key"),
        ("[training]", "duplicate key"),
        ("a = [1, 2", "Unclosed array"),
    ],
)
def test_toml_syntax_error_reports_line_and_likely_cause(tmp_path: Path, line: str, reason: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f"{VALID_PREFIX}{line}\nmore = 5\n")
    with pytest.raises(UsageError, match=rf"c\.toml, line 3: .*{reason}"):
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
