"""List the interface that the manual shows. Run this module to print ``tests/formats/api.json``."""

import ast
import importlib.util
import inspect
import json
import re
from pathlib import Path

import typer.main

import launcher
from launcher.cli import main as cli
from launcher.config.setting_layers import OTHER_VARIABLES
from launcher.config.settings import VARIABLES
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import run_to_json
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import add_event, state_after_crash
from tests.support.paths import REPOSITORY

#: The Python names in the manual. The public members of a class are included.
PYTHON_NAMES = {
    "launcher.common.errors": ["KitError", "UsageError"],
    "launcher.jobs.api": ["Run", "find", "submit"],
    "launcher.train.metrics.callbacks": ["CommittedStep", "after_step"],
    "launcher.train.telemetry": ["busy", "metrics", "weights"],
    "launcher.train.trainer": ["main"],
}
#: What the help shows for an option without choices.
TYPE_NAMES = ("", "str", "int", "float", "path", "bool", "int range", "float range")


def list_interface():
    """Return the names that exist now, by category."""
    return {
        "commands": sorted(list_command_words(typer.main.get_command(cli.app), "launcher")),
        "variables": sorted({*VARIABLES.values(), *OTHER_VARIABLES}),
        "python": sorted(list_python_names()),
        "status_json": sorted(list_status_keys()),
    }


def list_command_words(command, name):
    """Yield a command, its options, each choice of an option, and the same for its subcommands."""
    yield name
    context = typer.Context(command)
    for parameter in command.get_params(context):
        flags = [flag for flag in (*parameter.opts, *parameter.secondary_opts) if flag.startswith("-")]
        usage, _ = parameter.get_help_record(context) or ("", "")
        values = "".join(re.findall("<(.*)>", usage)).split("|")
        choices = [value for value in values if value not in TYPE_NAMES]
        for flag in flags:
            yield f"{name} {flag}"
            yield from (f"{name} {flag} {choice}" for choice in choices)
    for subname, subcommand in getattr(command, "commands", {}).items():
        yield from list_command_words(subcommand, f"{name} {subname}")


def list_python_names():
    """Yield the names with their parameters and members. Importing the trainer's modules would load torch."""
    for module, names in PYTHON_NAMES.items():
        tree = ast.parse(Path(importlib.util.find_spec(module).origin).read_text())
        for node in tree.body:
            if getattr(node, "name", "") in names:
                yield from list_definition(node, "launcher" if node.name in launcher.__all__ else module)


def list_definition(node, parent):
    name = getattr(node, "name", "") or (node.target.id if isinstance(node, ast.AnnAssign) else "_")
    if name.startswith("_"):
        return
    yield f"{parent}.{name}"
    if isinstance(node, ast.FunctionDef):
        parameters = [each.arg for each in (*node.args.args, *node.args.kwonlyargs) if each.arg != "self"]
        yield from (f"{parent}.{name} {parameter}" for parameter in parameters)
    if isinstance(node, ast.ClassDef):
        for member in node.body:
            yield from list_definition(member, f"{parent}.{name}")


def list_status_keys():
    """Return the keys of ``status --json`` for a run in which each list has an entry."""
    state = state_after_crash()
    add_event(state, 113.0, "validation", 0, step=20, dataset="web", loss=2.0)
    add_event(state, 113.0, "checkpoint", 0, step=20, problem="")
    snapshot = Snapshot(state=state, now=5000.0)
    return set(list_keys(json.loads(json.dumps(run_to_json(snapshot, diagnose(snapshot))))))


def list_keys(value, prefix=""):
    if isinstance(value, list):
        for item in value:
            yield from list_keys(item, prefix)
    if isinstance(value, dict):
        for key, item in value.items():
            yield prefix + key
            yield from list_keys(item, f"{prefix}{key}.")


def last_name(entry):
    return re.split("[ .]", entry)[-1]


def list_documented_interface():
    """Return the entries of `list_interface` whose last name is in the manual."""
    manual = "".join(page.read_text() for page in (REPOSITORY / "docs").rglob("*.md"))
    words = set(re.findall(r"[\w-]+", manual))
    words |= {"--" + word.replace("_", "-") for word in words}  # Each setting is also an option.
    return {kind: [name for name in names if last_name(name) in words] for kind, names in list_interface().items()}


if __name__ == "__main__":
    signatures = {name: str(inspect.signature(getattr(launcher, name))) for name in ("find", "submit")}
    api = {"version": launcher.__version__, "signatures": signatures, "names": list_documented_interface()}
    print(json.dumps(api, indent=1))
