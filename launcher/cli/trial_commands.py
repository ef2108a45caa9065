"""The commands of the help section "Trying the kit": the demo, the tests of your GPUs, and the Slurm sandbox."""

from __future__ import annotations

import itertools
import os
import shlex
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from launcher.cli.arguments import Cluster, ConfigArgument, ProfileOption, echo
from launcher.cli.options import CLUSTER_SETTINGS, ClusterSettingsCommand, SettingsCommand
from launcher.common.errors import LAUNCHER, UsageError

app = typer.Typer()
sandbox = typer.Typer(
    no_args_is_help=True, help="Manage a real Slurm cluster on this one machine, for testing. Requires root."
)
app.add_typer(sandbox, name="sandbox")

SandboxDirOption = Annotated[Path, typer.Option("--dir", resolve_path=True, help="State directory of the sandbox.")]
DEFAULT_SANDBOX_DIR = Path("/run/tft-sandbox")


@app.command()
def demo(
    cluster: Annotated[
        Cluster | None,
        typer.Option(help="Where to run the demo; default: Slurm if it can be started, otherwise local processes."),
    ] = None,
) -> None:
    """Train a small model with and without a node failure, and check that the weights are identical."""
    from launcher.tools.demo import run_demo

    run_demo(cluster or "", echo)


@app.command("gpu-check", cls=ClusterSettingsCommand)
def gpu_check(
    context: typer.Context,
    profile: ProfileOption = "",
    full: Annotated[bool, typer.Option("--full", help="Run all checks, which takes up to 64 minutes.")] = False,
    only: Annotated[str, typer.Option(help="Run only these checks, such as exchange,memory.")] = "",
    cluster: Annotated[
        Cluster | None,
        typer.Option(help="Where to run; default: as a Slurm job, but locally inside a GPU job or without Slurm."),
    ] = None,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for a free node; the job stays queued.")] = 600.0,
    patience: Annotated[float, typer.Option(help="Multiplier for all timeouts, such as 3 on a busy machine.")] = 1.0,
    small: Annotated[bool, typer.Option("--small", help="Use small models, to test the checks themselves.")] = False,
) -> None:
    """Test training and recovery on the GPUs of one node, in at most 16 minutes, and write a report.

    Exit codes: 0 no check failed, 1 a check failed, 2 invalid options or no GPU, 4 a check has not run.
    """
    from launcher.config.setting_layers import resolve_settings
    from launcher.tools.gpu_check import check_job

    settings = resolve_settings(context.obj, os.environ, profile)
    request = check_job.build_request(settings, only=only, full=full, patience=patience, is_small=small)
    raise typer.Exit(check_job.run_gpu_check(request, settings, cluster or "", wait, echo))


class CompareCommand(SettingsCommand):
    """Accepts torchtitan's flags, but only the settings that describe the cluster."""

    has_short_help = False

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Point a user who names runs to the command that compares them."""
        names = list(itertools.takewhile(lambda word: not word.startswith("-"), args))
        has_file = any(name.lower().endswith((".toml", ".yaml", ".yml")) or os.path.isfile(name) for name in names)
        if len(names) > 1 and not has_file and not ctx.resilient_parsing:
            raise UsageError(
                f"`{LAUNCHER} compare` is a speed benchmark: to compare runs, "
                f"use `{LAUNCHER} report {shlex.join(names)}`"
            )
        return super().parse_args(ctx, args)

    def settings_options(self) -> list[Any]:
        names = {*CLUSTER_SETTINGS, "ranks_per_node", "lighthouse_host"} - {"container"}
        return [option for option in super().settings_options() if option.name in names]


@app.command(cls=CompareCommand)
def compare(
    context: typer.Context,
    config: ConfigArgument = "",
    profile: ProfileOption = "",
    steps: Annotated[int, typer.Option(min=1, help="Steps for each system, rounded up to a multiple of 6.")] = 60,
    micro_batches: Annotated[int, typer.Option(min=1, help="Micro-batches per GPU and step.")] = 1,
    minutes: Annotated[int, typer.Option(min=1, help="Time limit of each system's job.")] = 30,
    wait: Annotated[float, typer.Option(min=0, help="Seconds that each job may wait in the queue.")] = 3600.0,
) -> None:
    """Compare the speed of the kit, plain HSDP and stock torchft on two nodes, and write a report.

    The stock systems do not protect their ports from other users of the cluster (docs/SECURITY.md).

    Exit codes: 0 all systems were measured, 1 a system has no result, 2 invalid options.
    """
    from launcher.cli.own_command import command_settings
    from launcher.cli.submit_command import CommandLine
    from launcher.config.setting_layers import resolve_settings
    from launcher.slurm.commands import Slurm
    from launcher.tools.compare.comparison import plan_comparison
    from launcher.tools.compare.runner import run_comparison

    line = CommandLine(options=context.obj, args=context.args, config=config, recipe="", profile=profile)
    settings = resolve_settings(command_settings(line) if line.has_command else line.to_settings(), os.environ, profile)
    comparison = plan_comparison(settings, steps=steps, micro_batches=micro_batches, minutes=minutes, wait=wait)
    raise typer.Exit(run_comparison(comparison, Slurm(), echo))


# -- sandbox -------------------------------------------------------------------------------


@sandbox.command()
def up(
    nodes: Annotated[int, typer.Option(min=1, max=64, help="Number of nodes.")] = 3,
    network: Annotated[
        bool, typer.Option("--network", help="Simulate a network, so that nodes can be disconnected.")
    ] = False,
    folder: SandboxDirOption = DEFAULT_SANDBOX_DIR,
) -> None:
    """Start Slurm with the nodes worker-0, worker-1, … and print its shell variables.
    If it is running, only print them.
    """
    from launcher.tools.sandbox import Sandbox

    cluster = Sandbox(folder)
    state = "is already running on this machine and was not changed"
    if not cluster.is_running():
        cluster.up(nodes, network=network)
        state = f"with {nodes} nodes is up on this machine"

    echo("export " + " ".join(f"{name}={shlex.quote(value)}" for name, value in cluster.environment().items()))
    use = "Run the line above in each shell that should use it" if sys.stdout.isatty() else "This shell uses it now"
    print(f"A Slurm cluster {state}. {use}.", file=sys.stderr)


@sandbox.command()
def down(folder: SandboxDirOption = DEFAULT_SANDBOX_DIR) -> None:
    """Stop the sandbox and everything that runs in it."""
    from launcher.tools.sandbox import Sandbox

    echo("sandbox down" if Sandbox(folder).down() else f"no sandbox in {folder}")


@sandbox.command()
def install() -> None:
    """Install Slurm on Debian or Ubuntu, if it is missing."""
    from launcher.tools.sandbox import install

    install()
