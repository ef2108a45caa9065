"""Generate the CLI, settings, findings and events references from the code, and check that the manual is up to date.

Run this file with REWRITE_GOLDEN=1 to regenerate the pages. The text above each page's marker is preserved.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any

import typer.main

from launcher.cli import main as cli
from launcher.cli.options import CLUSTER_SETTINGS, COMMAND_SECTIONS, ClusterSettingsCommand, SettingsCommand
from launcher.common.events import event_types
from launcher.config.settings import APPLICABLE_KINDS, VARIABLES, Settings, to_env_value
from launcher.monitor.diagnosis.finding_kinds import FINDING_KINDS, FindingKind, Response
from launcher.run.run_kind import describe_kinds
from tests.support.event_fields import declared_fields
from tests.support.finding_scenes import SNAPSHOT_BY_FINDING
from tests.support.golden import assert_matches_golden
from tests.support.paths import REPOSITORY

MARKER = "<!-- Generated below this line: REWRITE_GOLDEN=1 pytest tests/unit/repository/test_reference_pages.py -->\n"


def check_page(name: str, lines: list[str]) -> None:
    """Compare the part of a reference page below the marker with the generated lines."""
    path = REPOSITORY / "docs" / "reference" / name
    introduction, marker, _ = path.read_text().partition(MARKER)
    assert marker, f"{path} lacks the line {MARKER}"
    assert_matches_golden(path, f"{introduction}{MARKER}\n" + "\n".join(lines).strip() + "\n")


def format_help(text: str) -> str:
    """Convert help text to one line of Markdown, with links to the manual pages that it names."""
    text = " ".join(text.split())
    text = re.sub(r"\bdocs/([\w/-]+\.md)", r"[\1](../\1)", text)
    # Outside of code spans, Markdown would treat a placeholder such as <host> as an HTML tag.
    text = re.sub(r"`[^`]*`|<", lambda match: "&lt;" if match[0] == "<" else match[0], text)
    return text[:1].upper() + text[1:]


def format_row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def format_code(text: str) -> str:
    return f"`{text}`" if text else ""


def format_parameter(parameter: Any, context: typer.Context) -> str:
    """Describe an argument or option as a list item, using its `--help` text without type names and value ranges."""
    signature, description = parameter.get_help_record(context)
    signature = re.sub(r" <[^|>]+>", "", signature)
    description = re.sub(r"(; )?([\d.]+<=?)?x[<>]=?[\d.]+(; )?", "", description).removesuffix("[]")
    return f"- `{signature}`: {format_help(description)}".removesuffix(": ")


def is_run_argument(parameter: Any) -> bool:
    return (parameter.help or "").startswith("Run, job ID or job name")


def is_setting(parameter: Any) -> bool:
    """Return True if an option has the name and the variable of a setting, which the settings reference describes."""
    return bool(parameter.envvar) and parameter.envvar == VARIABLES.get(parameter.name)


def format_command(name: str, command: Any, described_by: dict[str, str]) -> Iterator[str]:
    """Yield the section for a command, or one section for each of its subcommands.

    ``described_by`` maps each parameter's list item to the first command that has it. Later commands refer to that one.
    """
    if subcommands := getattr(command, "commands", None):
        for subname, subcommand in subcommands.items():
            if not subcommand.hidden:
                yield from format_command(f"{name} {subname}", subcommand, described_by)
        return

    # The introduction describes --outputs, --profile and the usual RUN once for all commands.
    parameters = [each for each in command.params if not each.hidden and each.name not in ("outputs", "profile")]
    arguments = [each for each in parameters if each.param_type_name == "argument"]
    has_usual_run = len(arguments) == 1 and is_run_argument(arguments[0])
    if has_usual_run:
        parameters.remove(arguments[0])

    settings = list(CLUSTER_SETTINGS) if isinstance(command, ClusterSettingsCommand) else []
    items = []
    repeated: dict[str, list[str]] = {}
    for parameter in parameters:
        item = format_parameter(parameter, typer.Context(command))
        first_command = described_by.setdefault(item, name)
        if is_setting(parameter):
            settings.append(parameter.name)
        elif first_command != name and parameter not in arguments:
            repeated.setdefault(first_command, []).append(parameter.opts[0])
        else:
            items.append(item)

    summary = format_help(command.help.partition("\n\n")[0])
    if settings:
        summary += f" Also accepts these [settings](settings.md) as options: {', '.join(map(format_code, settings))}."
    elif isinstance(command, SettingsCommand):
        summary += " Also accepts the [settings](settings.md) as options."
    items += [f"- {', '.join(map(format_code, options))}: As for `{first}`." for first, options in repeated.items()]

    yield from (f"### launcher {name}" + " [RUN]" * has_usual_run, "", summary, "")
    if items:
        yield from (*items, "")


def test_cli_reference_matches_code() -> None:
    root: Any = typer.main.get_command(cli.app)
    lines = []
    described_by: dict[str, str] = {}
    for heading, names in COMMAND_SECTIONS.items():
        lines += [f"## {heading}", ""]
        for name in names:
            lines += format_command(name, root.commands[name], described_by)
    check_page("cli.md", lines)


def test_settings_reference_matches_code() -> None:
    tables: dict[str, list[str]] = {}
    for name, field in Settings.model_fields.items():
        if field.description:
            variable = "" if "SLURM_" in VARIABLES.get(name, "") else VARIABLES.get(name, "")
            cells = format_help(field.description), format_code(to_env_value(field.default)), format_code(variable)
            tables.setdefault(describe_kinds(APPLICABLE_KINDS[name]), []).append(format_row(f"`{name}`", *cells))

    lines = []
    for kinds, rows in sorted(tables.items(), key=lambda table: -len(table[1])):
        header = format_row("Setting", "Description", "Default", "Variable")
        lines += [f"## Settings for {kinds}", "", header, "|---|---|---|---|", *rows, ""]
    check_page("settings.md", lines)


def format_severity(kind: FindingKind) -> str:
    return f"`{kind.severity}`, or `critical` if {kind.critical_if}" if kind.critical_if else f"`{kind.severity}`"


def format_findings(heading: str, kinds: dict[str, FindingKind]) -> list[str]:
    """Return a section with a table of findings. A severity that all of them share is stated once."""
    columns = {
        "Finding": [format_code(name) for name in kinds],
        "Severity": [format_severity(kind) for kind in kinds.values()],
        "Meaning": [f"{kind.meaning}. {kind.advice}" if kind.advice else kind.meaning for kind in kinds.values()],
        "Training continues": [kind.training for kind in kinds.values()],
    }
    lines = [f"## {heading}", ""]
    if len(kinds) > 1 and len(set(columns["Severity"])) == 1:
        lines += [f"The severity of these findings is {columns.pop('Severity')[0]}.", ""]
    rows = [format_row(*cells) for cells in zip(*columns.values(), strict=True)]
    return [*lines, format_row(*columns), "|---" * len(columns) + "|", *rows, ""]


def test_findings_reference_matches_code() -> None:
    assert set(FINDING_KINDS) == set(SNAPSHOT_BY_FINDING)
    lines = []
    for response in Response:
        heading = "Action is optional" if response is Response.OPTIONAL else response.value
        kinds = {name: kind for name, kind in FINDING_KINDS.items() if kind.response is response}
        lines += format_findings(heading, kinds)
    check_page("findings.md", lines)


def test_events_reference_matches_declared_types() -> None:
    stored_events, marker, _ = inspect.getsource(event_types).partition("# -- Derived by the monitor, and never stored")
    assert marker
    lines = []
    for heading, kind in re.findall(r'^# -- (.+?) --|^class .*kind="(\w+)"', stored_events, re.M):
        if heading:
            lines += ["", f"## {heading}", "", format_row("Kind", "Fields", "Meaning"), "|---|---|---|"]
            continue
        event_type = event_types.EVENT_TYPES[kind]
        fields = declared_fields(event_type, except_from=event_types.GroupEvent)
        required = ", ".join(f"`{name}`" for name, is_required in fields.items() if is_required)
        optional = ", ".join(f"`{name}`" for name, is_required in fields.items() if not is_required)
        names = f"{required} ({optional})".strip() if optional else required
        lines.append(format_row(f"`{kind}`", names, format_help(event_type.__doc__ or "")))
    check_page("events.md", lines)
