"""Programs that were written for a released version go on working with this one.

``tests/formats/api-N.json`` has what such programs use of the version that writes format N. Names may be added. What
was released is never removed, nor does it change its meaning.
"""

from __future__ import annotations

import importlib.util
import inspect
import json
from typing import Any

import pytest
import typer
import typer.main
from typer import Context

import launcher
from launcher import cli, model
from launcher.settings import OTHER_VARIABLES, VARIABLES
from tests.support.paths import REPOSITORY

RELEASED = [json.loads(path.read_text()) for path in sorted((REPOSITORY / "tests" / "formats").glob("api-*.json"))]

#: Modules that job scripts, the Makefile, documents and scripts of users name.
NAMED_BY_OTHERS = [
    "launcher.common.events",
    "launcher.node.image",
    "launcher.node.image_setup",
    "launcher.task",
    "launcher.tools.moved",
    "launcher.tools.probe",
    "launcher.train.telemetry",
    "launcher.train.tell",
]


def options(command: Any, name: str = "") -> dict[str, set[str]]:
    """Options of all commands below ``command``, which is that of typer."""
    parameters = command.get_params(Context(command))
    found = {name: {"--help", *(word for one in parameters for word in (*one.opts, *one.secondary_opts))}}
    for each, below in getattr(command, "commands", {}).items():
        found |= options(below, f"{name} {each}".strip())
    return found


@pytest.fixture(scope="module")
def now() -> dict[str, set[str]]:
    return options(typer.main.get_command(cli.app))


@pytest.mark.parametrize("released", RELEASED)
def test_commands_have_their_options(released: dict[str, Any], now: dict[str, set[str]]) -> None:
    missing = {name: gone for name, had in released["commands"].items() if (gone := set(had) - now.get(name, set()))}
    assert not missing


@pytest.mark.parametrize("released", RELEASED)
def test_functions_take_what_they_took(released: dict[str, Any]) -> None:
    for name, text in released["python"].items():
        had: dict[str, Any] = {}
        exec(f"def {name}{text}: ...", had)
        before = inspect.signature(had[name]).parameters
        after = inspect.signature(getattr(launcher, name)).parameters

        for parameter in before.values():
            same = after[parameter.name]
            assert (same.kind, same.default) == (parameter.kind, parameter.default), f"{name}({parameter.name})"
        for new in [after[each] for each in after if each not in before]:
            assert new.kind is new.KEYWORD_ONLY, f"{name}({new.name}) takes the place of another argument"
            assert new.default is not new.empty, f"{name}({new.name}) is needed"


@pytest.mark.parametrize("released", RELEASED)
def test_names_and_variables_are_there(released: dict[str, Any]) -> None:
    assert set(released.get("model", ())) <= set(vars(model))
    assert set(released.get("variables", ())) <= {*VARIABLES.values(), *OTHER_VARIABLES}


@pytest.mark.parametrize("name", NAMED_BY_OTHERS)
def test_modules_stay_where_others_look_for_them(name: str) -> None:
    assert importlib.util.find_spec(name)
