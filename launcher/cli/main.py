"""Assemble the command line from its help sections, run a command and report its errors.

Each command imports its dependencies lazily, to keep startup fast.
"""

from __future__ import annotations

import atexit
import gc
import io
import itertools
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from launcher.cli import (
    core_commands,
    debugging_commands,
    management_commands,
    optional_commands,
    setup_commands,
    trial_commands,
)
from launcher.cli.arguments import echo
from launcher.cli.options import WORKFLOW, GroupedCommands
from launcher.cli.profile_defaults import profile_defaults
from launcher.common.errors import KitError, UsageError
from launcher.common.files import owner_hint

#: The backspace keeps click from wrapping the lines that follow it.
HELP = (
    "Fault-tolerant pretraining on Slurm with torchft and torchtitan.\n\n"
    "These commands start the lighthouse, train with two replica groups, follow their quorum, take one of their nodes "
    "down and return it, and chart the recovery in Weights & Biases. Run `scontrol` in a second shell, with a node "
    "that the monitor lists.\n\n\b\n" + "\n".join(WORKFLOW)
)

app = typer.Typer(
    name="launcher",
    cls=GroupedCommands,
    help=HELP,
    epilog="The manual starts at docs/README.md. Run `launcher init docs` to copy it to the current directory.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
)
for section in (
    core_commands,
    setup_commands,
    management_commands,
    debugging_commands,
    trial_commands,
    optional_commands,
):
    app.add_typer(section.app)


def _print_version(requested: bool) -> None:
    if not requested:
        return
    from launcher.common.version import describe_version

    echo(describe_version())
    raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Declare ``--version``, the only global option, and apply the profile before a command reads its options."""
    os.environ.update(profile_defaults(context.invoked_subcommand, os.environ))


def normalize_argv(args: Sequence[str]) -> list[str]:
    """Expand ``~`` in ``--option=~/path``, and split ``--text=FILE`` in two.

    A shell only expands ``~`` at the start of an argument.
    """
    end = args.index("--") if "--" in args else len(args)
    expanded = [
        re.sub(r"^(--[^=]+=)(~(/.*)?)$", lambda match: match[1] + os.path.expanduser(match[2]), arg)
        for arg in args[:end]
    ]
    parts = (["--text", arg.removeprefix("--text=")] if arg.startswith("--text=") else [arg] for arg in expanded)
    return [*itertools.chain(*parts), *args[end:]]


def unicode_dash_hint(args: Sequence[str]) -> str:
    """Return a hint about a flag that starts with a Unicode dash.

    The hint starts with a newline, so that it can be appended to an error message. ``args`` must start with the program
    name.
    """
    dashes = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212"
    for previous, arg in itertools.pairwise(args):
        if re.match(rf"-?[{dashes}]+([a-z]|$)", arg) and previous != "--separator":
            corrected = "--" + arg.lstrip(f"-{dashes}")
            return f"\n{arg} starts with a Unicode dash, probably from a chat app or word processor; use {corrected}"
    return ""


def main() -> None:
    """Run the command, and print expected errors without a traceback."""
    atexit.register(gc.freeze)  # Skips the garbage collection at exit, which takes a fifth of a command's time.
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # Logs may contain characters that the locale cannot encode.

    if outputs := os.environ.get("TFT_OUTPUTS"):
        outputs = os.path.expandvars(outputs) if outputs.startswith("$") else outputs
        os.environ["TFT_OUTPUTS"] = os.path.expanduser(outputs)
    try:
        app(sys.argv[1:] if sys.argv[1:2] == ["run"] else normalize_argv(sys.argv[1:]))
    except SystemExit as end:
        if end.code == UsageError.exit_code and (hint := unicode_dash_hint(sys.argv)):
            print(f"error: {hint.strip()}", file=sys.stderr, flush=True)
        raise
    except KitError as error:
        for problem in (str(error) + unicode_dash_hint(sys.argv)).splitlines():
            print(f"error: {problem}", file=sys.stderr, flush=True)
        if "docs/" in str(error) and not Path("docs").exists():  # The current directory is not a clone.
            print("run `launcher init docs` to copy these pages to the current directory", file=sys.stderr)
        sys.exit(error.exit_code)
    except OSError as error:
        where = f": {error.filename}" if error.filename else ""
        print(f"error: {error.strerror or error}{where}{owner_hint(error)}", file=sys.stderr, flush=True)
        sys.exit(1)
