"""A value is expanded as a shell would expand it, or rejected."""

from __future__ import annotations

import contextlib
import random
import subprocess

import pytest

from launcher.config.settings import Settings, to_env_value
from launcher.config.shell_syntax import expand_variables, reject_pasted_syntax

ENV = {"SET": "/s", "EMPTY": ""}
SUPPORTED = [
    "/a",
    ":",
    "$SET/",
    "${SET}",
    "${SET:-/d}",
    "${GONE:-/d}",
    "${EMPTY:-/d}",
    "${GONE-/d}",
    "${GONE:-}",
    r"\$",
]
UNSUPPORTED = [
    "${GONE:-$SET}",
    "${SET:-${SET}}",
    '${GONE:-"a"}',
    "${SET:+:$SET}",
    "${SET%s}",
    "${#SET}",
    "${SET",
    "$(echo a)",
    "`echo a`",
    "$((1 + 1))",
    "$$",
]


def test_every_accepted_value_equals_that_of_bash():
    rng = random.Random(1)
    pieces = [*SUPPORTED * 4, *UNSUPPORTED, "${EMPTY-/d}", "$GONE/"]
    accepted = {}
    for _ in range(400):
        text = "".join(rng.choices(pieces, k=3))
        with contextlib.suppress(ValueError):
            accepted[text] = expand_variables(text, ENV)
    script = "".join(f'echo "{text}"\n' for text in accepted)
    output = subprocess.check_output(["/bin/bash", "--norc", "-c", script], env=ENV, text=True, timeout=30)
    assert len(accepted) > 100
    assert output.splitlines() == list(accepted.values())


@pytest.mark.parametrize("syntax", UNSUPPORTED)
@pytest.mark.parametrize("prefix", ["", "/scratch/"])
def test_other_shell_syntax_is_rejected_anywhere_in_a_value(prefix, syntax):
    with pytest.raises(ValueError, match="is shell syntax"):
        expand_variables({"A": f"{prefix}{syntax}/runs"}, ENV)


def test_escaped_syntax_and_prices_are_literal_and_later_keys_see_earlier_ones():
    raw = {"A": r"\$(b) \`c\` $5", "B": "$A", "SET": None, "C": "$SET"}
    assert expand_variables(raw, ENV) == {"A": "$(b) `c` $5", "B": "$(b) `c` $5", "SET": None, "C": "/s"}


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ("--a 1 \\\n--b 2\n", "backslash"),
        ("--a 1 \\ --b 2", "backslash"),
        ("--a=1\\ --b=2", "backslash"),
        ("--a 1 \\", "backslash"),
        (["--a 1 \\", "--b 2"], "backslash"),
        (["--a=1 \\"], "backslash"),
        ("--a 1\n#--b 2\n", "comment"),
        ("--a 1 # it's low\n--b 2", "comment"),
        ("#SBATCH --mem=0", "comment"),
        (["--a 1 # low"], "comment"),
    ],
)
def test_pasted_flags_are_rejected_with_the_cause(value, cause):
    with pytest.raises(ValueError, match=cause):
        reject_pasted_syntax("flags", value)
    reject_pasted_syntax("on_alert", value)


@pytest.mark.parametrize(
    "value",
    [
        "--flag=#ops\n--b 2",
        "--flag '#ops' --name \"a # b\"",
        r"--path my\ dir --pattern a\\",
        ["--flag", "#ops", "--name=run #2", None],
        to_env_value(["#ops", "it's #1", "a \\"]),
    ],
)
def test_quoted_and_attached_characters_are_values(value):
    reject_pasted_syntax("flags", value)


def test_module_that_is_written_as_a_mapping_is_rejected():
    with pytest.raises(ValueError, match="write each module as one word"):
        Settings(modules=[{"cuda": "12.8"}])
