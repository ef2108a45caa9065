"""A mistake in a TOML file is shown with its line, and with the usual reason."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.preflight.titan_config import load_toml, parse_job_config

BEFORE = "[training]\nseq_len = 16\n"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("lr = 0,0008", "no comma"),
        ("steps = 10,000", "no comma"),
        ("lr = .5", "before and after its point"),
        ("lr = 8.e-4", "before and after its point"),
        ("enable = True", "small letters"),
        ("enable = yes", "true and false"),
        ("seed = None", "no empty value"),
        ("dataset = debug", "needs quotes"),
        ("dataset = debug # 5", "needs quotes"),
        ("dataset = \u201cdebug\u201d", "straight"),
        ('dataset = "debug', "no end"),
        ("dataset = 'debug", "no end"),
        ('dataset = debug"', "needs quotes"),
        ('flavor = 8B"', "quotation mark is missing"),
        ('a = ["b", "c]', "quotation mark is missing"),
        ('a = ["b, "c"]', "quotation mark is missing"),
        ('a = "say "no""', "ends at its second quote"),
        ("a = [b, c]", "needs quotes"),
        (r'path = "C:\my"', "single quotes"),
        ("steps: 5", "no colon"),
        ("steps 5", "have = between"),
        ("steps =", "missing"),
        ("steps = 5;", "delete the last"),
        ("steps = 5 // few", "begins with #"),
        ("steps = 5 steps", "nothing may follow"),
        ("[model", "ends with ]"),
        ("model:", "in brackets"),
        ("```", "delete it"),
        ("steps\u00a0= 5", "no usual one"),
        ("seq_len = 8", "was there before"),
        ("[training]", "was there before"),
        ("a = [1, 2", "Unclosed array"),
    ],
)
def test_the_line_and_the_usual_reason_are_told(tmp_path: Path, line: str, reason: str) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f"{BEFORE}{line}\nmore = 5\n")
    with pytest.raises(UsageError, match=rf"c\.toml, line 3: .*{reason}"):
        load_toml(path)


def test_a_path_does_not_lose_its_backslashes_in_silence(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f'{BEFORE}dataset_path = "D:\\texts\\new"\n')
    with pytest.raises(UsageError, match=r"line 3: dataset_path has the special character '\\t'.* 'single quotes'"):
        load_toml(path)


def test_several_mistakes_are_several_lines(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text(f"{BEFORE}stpes = 5\n\n[optimizer]\nlr = 'fast'\n[chekpoint]\nenable = true\nfolder = 'x'\n")
    with pytest.raises(UsageError) as refused:
        parse_job_config(path, [])
    assert [line.partition("c.toml, ")[2] for line in sorted(str(refused.value).splitlines())] == [
        "line 3: training.stpes is not a setting of torchtitan 0.2.2: did you mean training.steps?",
        "line 6: optimizer.lr must be a number, and not 'fast'",
        "line 7: [chekpoint] is no section of torchtitan 0.2.2: did you mean [checkpoint]?",
    ]
