"""Tests for the cost model, and for the figures that the manual takes from it."""

import re
import subprocess
import sys

import pytest

from tests.conftest import REPOSITORY

SCRIPT = REPOSITORY / "docs" / "getting-started" / "need.py"
PAGE = SCRIPT.with_name("when-to-use.md")


def run_script(*flags):
    return subprocess.run([sys.executable, SCRIPT, *flags], capture_output=True, text=True, timeout=60)


def read_percentages(output, label):
    """Return the percentages in the first table row that contains the label."""
    row = next(line for line in output.splitlines() if label in line)
    return [float(number) for number in re.findall(r"([\d.]+)%", row)]


def test_the_page_contains_both_generated_tables():
    failures, totals = run_script().stdout.split("\n\n")
    assert failures in PAGE.read_text()
    assert totals in PAGE.read_text()


def test_every_claim_about_another_tool_cites_a_source():
    page = PAGE.read_text()
    table = page.partition("## Feature comparison\n\n")[2].partition("\n\n")[0]
    _, _, *rows = table.splitlines()
    cells = [cell for row in rows for cell in row.split("|")[2:5]]
    assert len(cells) == 24
    for cell in cells:
        (source,) = re.findall(r"\](\(#retry-script\)|\[\w+\])", cell)
        assert source.startswith("(") or f"\n{source}: https://" in page


def test_the_page_quotes_the_cost_of_a_two_hour_queue():
    assert read_percentages(run_script("--queue", "120").stdout, "--requeue")[-1] == 1.2
    assert "loses 1.2% with 256 GPUs" in " ".join(PAGE.read_text().split())


def test_a_higher_failure_rate_costs_more():
    default, frequent = (run_script("--failures", rate).stdout for rate in ("3.8", "24"))
    for label in ("Manual", "--requeue"):
        assert read_percentages(frequent, label)[-1] > read_percentages(default, label)[-1]


def test_plain_hsdp_pays_for_its_own_gradient_exchange():
    """On two nodes, 10 GB take 10 s at 1 GB/s, and each node computes for 10 s."""
    output = run_script("--gpus=16", "--gradients=10", "--ethernet=1", "--compute=20", "--hidden=0").stdout
    assert read_percentages(output, "Ethernet, 0.5M | Plain HSDP") == [50]


def test_overlap_cannot_hide_more_than_the_backward_pass():
    """The backward pass takes 4 of the 6 s of compute, which leaves 6 of the 10 s of transfer exposed."""
    output = run_script("--gpus=16", "--gradients=10", "--ethernet=1", "--compute=12", "--hidden=100").stdout
    assert read_percentages(output, "Ethernet, 0.5M | Plain HSDP") == [50]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--gpus", "12"], "at least two nodes"),
        (["--gpus", "many"], "at least two nodes"),
        (["--failures", "0"], "greater than 0"),
        (["--ethernet", "0"], "greater than 0"),
        (["--queue", "-1"], "must not be negative"),
        (["--hangs", "2"], "between 0 and 1"),
    ],
)
def test_invalid_assumptions_are_rejected(flags, message):
    result = run_script(*flags)
    assert result.returncode == 2
    assert message in result.stderr
