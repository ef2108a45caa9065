"""Typer command classes that add options for the settings and group the help into sections."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import make_dataclass
from typing import Annotated, Any

import typer
import typer.core
import typer.main

from launcher.common.errors import LAUNCHER, UsageError
from launcher.common.run_kind import ALL_KINDS, TRAINER_KINDS, describe_kinds

#: Help sections for the options that apply to all kinds of runs. Other settings are grouped by their kinds.
OPTION_SECTIONS: Mapping[str, Sequence[str]] = {
    "Common options": (
        *("replicas", "profile", "partition", "account", "time_limit", "on_alert", "dry_run", "explain", "deep"),
        *("no_job", "full", "only", "help"),
    ),
    "Nodes": ("nodes_per_replica", "gpus_per_node", "gpu_type", "ranks_per_node", "device", "cluster"),
    "Slurm": ("qos", "name", "sbatch_flags", "wait"),
    "Environment, network and output": ("environment", "modules", "container", "interface", "outputs"),
}
#: Options of `submit` that are not settings and apply only to the trainers.
TRAINER_OPTIONS = ("recipe", "resume", "weights", "skip_steps", "replay")
#: Settings that select a node and the environment on it.
CLUSTER_SETTINGS = (
    *("partition", "account", "qos", "sbatch_flags", "gpus_per_node", "gpu_type", "device"),
    *("environment", "modules", "container", "interface", "outputs"),
)
#: Matches commonly used sbatch flags that have no launcher option.
SBATCH_FLAG_PATTERN = re.compile(
    r"--(mem|gres|constraint|cpus-per-task|exclude|nodelist|reservation|dependency)(?![\w-])"
)

#: Sections of `launcher --help`, with the core workflow first.
COMMAND_SECTIONS: Mapping[str, Sequence[str]] = {
    "Core workflow": (
        *("submit", "run", "status", "monitor", "logs"),
        *("drill", "report", "dashboard", "cancel", "lighthouse"),
    ),
    "Setup": ("demo", "doctor", "gpu-check", "assets", "init", "sandbox"),
    "Managing runs": ("list", "scale", "move", "export", "upload"),
    "Debugging": ("stacks", "profile", "text"),
}


class GroupedCommands(typer.core.TyperGroup):
    """The top-level command, whose help lists the subcommands in sections."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the subcommands to the help in sections, omitting any that `COMMAND_SECTIONS` does not list."""
        width = max(map(len, self.commands))
        for heading, names in COMMAND_SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self.commands[name].get_short_help_str(200)) for name in names])


class SettingsCommand(typer.core.TyperCommand):
    """A command that collects its settings options in ``ctx.obj`` and rejects misplaced torchtitan and sbatch flags.

    Each setting in `OPTIONS` becomes an option, whose value is not passed to the command's function as a parameter. The
    arguments after ` -- ` (torchtitan flags, script flags or a command) are stored unparsed in ``ctx.args``. A
    torchtitan flag or a common sbatch flag before ` -- ` raises UsageError.
    """

    def settings_options(self) -> list[Any]:
        """Return the options of the settings that this command accepts."""
        return _settings_options()

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the command's own parameters, then the options generated from the settings, then ``--help``."""
        *own, help_option = super().get_params(ctx)
        return [*own, *self.settings_options(), help_option]

    def invoke(self, ctx: Any) -> Any:
        """Move the values of the settings options from ``ctx.params`` to ``ctx.obj``, then run the command."""
        ctx.obj = {option.name: ctx.params.pop(option.name) for option in self.settings_options()}
        return super().invoke(ctx)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments before ` -- `, rejecting torchtitan and common sbatch flags, and return those after it.

        The returned arguments are also stored in ``ctx.args``. A rejected flag raises UsageError.
        """
        end = args.index("--") if "--" in args else len(args)
        if titan_flag := next((arg for arg in args[:end] if re.match(r"--\w+\.\w", arg)), ""):
            raise UsageError(f"{titan_flag} is a torchtitan flag; use `{LAUNCHER} {ctx.info_name} … -- {titan_flag} …`")
        if flag := next(filter(None, map(SBATCH_FLAG_PATTERN.match, args[:end])), None):
            raise UsageError(f"{flag[0]} is an sbatch flag; use --sbatch-flags={flag[0]}=…")
        super().parse_args(ctx, args[:end])
        ctx.args = list(args[end + 1 :])
        return list(ctx.args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and options to the help in sections, with the remaining ones as "Advanced options"."""
        params = {param.name: param for param in self.get_params(ctx)}
        arguments = [name for name, param in params.items() if param.param_type_name == "argument"]
        sections = {"Arguments": arguments, **OPTION_SECTIONS, **_sections_by_kind()}
        others = [name for name in params if not any(name in names for names in sections.values())]
        for heading, names in {**sections, "Advanced options": others}.items():
            if rows := [params[name].get_help_record(ctx) for name in names if name in params]:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class ClusterSettingsCommand(SettingsCommand):
    """A command that trains none of the user's models, and therefore accepts only the `CLUSTER_SETTINGS`."""

    def settings_options(self) -> list[Any]:
        """Return the options of the `CLUSTER_SETTINGS`."""
        return [option for option in _settings_options() if option.name in CLUSTER_SETTINGS]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the options, and raise UsageError for any argument after ` -- `."""
        if extra := super().parse_args(ctx, args):
            raise UsageError(f"`{LAUNCHER} {ctx.info_name}` takes no arguments after ` -- `: remove {extra[0]}")
        return []


def _sections_by_kind() -> dict[str, list[str]]:
    """Group the options that apply only to some kinds of runs, under headings that name those kinds."""
    from launcher.settings import APPLICABLE_KINDS, OPTIONS

    sections: dict[str, list[str]] = {}
    for name, kinds in (
        dict.fromkeys(TRAINER_OPTIONS, TRAINER_KINDS) | {name: APPLICABLE_KINDS[name] for name in OPTIONS}
    ).items():
        if kinds != ALL_KINDS:
            sections.setdefault(f"Options for {describe_kinds(kinds)}", []).append(name)
    return sections


@functools.cache
def _settings_options() -> list[Any]:
    """Build a Typer option for each setting in `OPTIONS`. The values remain strings until `Settings` validates them."""
    from launcher.settings import OPTIONS  # Imported lazily: it takes 0.25 s, and most commands do not need it.

    arguments = [
        (name, Annotated[str | None, typer.Option(help=text, metavar=value)], None)
        for name, (value, text) in OPTIONS.items()
    ]
    app = typer.Typer(add_completion=False)
    app.command()(make_dataclass("SettingsOptions", arguments))
    return list(typer.main.get_command(app).params)
