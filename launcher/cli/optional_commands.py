"""The commands of the help section "Optional features": supervise your own command, and upload checkpoints."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from launcher.cli.arguments import DEFAULT_OUTPUTS, LatestRunArgument, OutputsOption
from launcher.config import cli_defaults
from launcher.jobs.job_ids import find_existing_run
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm

app = typer.Typer()


@app.command("run", context_settings={"allow_interspersed_args": False})
def run_here(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", help="The command to run, with its arguments.")],
    requeue: Annotated[
        bool, typer.Option("--requeue", help="Requeue the job at its time limit, so that training continues.")
    ] = False,
    resume_args: Annotated[
        str,
        typer.Option(
            envvar="TFT_RESUME_ARGS",
            help="Flags to add when the command restarts from a checkpoint, such as `--resume {checkpoint}`.",
        ),
    ] = "",
    hang_after: Annotated[
        int,
        typer.Option(
            envvar="TFT_HANG_AFTER", help="Restart after this many seconds without progress; 0 disables hang detection."
        ),
    ] = cli_defaults.HANG_AFTER_SECONDS,
    hooks: Annotated[
        str,
        typer.Option(
            envvar="TFT_USE_HOOKS",
            help="Install the kit's hooks in your Python processes: on, off, or observe, which never modifies "
            "your files.",
        ),
    ] = cli_defaults.HOOKS,
    script: Annotated[str, typer.Option(hidden=True, help="Copy of the script that the command runs.")] = "",
) -> None:
    """Run a command inside your own job script, and restart it after a crash or hang.

    Prefix the command with `launcher run`: `launcher run srun torchrun --nnodes 2 train.py`.
    """
    from launcher.extras.own_command.run_identity import switch_to_job_code

    switch_to_job_code(os.environ)  # This comes before the slow imports, which the new process would repeat.
    from launcher.extras.own_command.launcher_run import run_in_job_script

    overrides = {"TFT_RESUME_ARGS": resume_args, "TFT_HANG_AFTER": str(hang_after), "TFT_USE_HOOKS": hooks}
    raise typer.Exit(run_in_job_script(command, {**os.environ, **overrides}, requeue_at_limit=requeue, script=script))


@app.command()
def upload(
    run: LatestRunArgument = "",
    storage: Annotated[
        str, typer.Option(help="Destination URL, such as s3://bucket/llama; default: the run's storage setting.")
    ] = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Upload the checkpoints of a run that are not yet in object storage."""
    from launcher.extras.object_storage import uploader

    uploader.upload_run(find_existing_run(Outputs(outputs), run, Slurm()), storage)
