"""The commands of the help section "Debugging": inspect the ranks and the training data of a run."""

from __future__ import annotations

from typing import Annotated

import typer

from launcher.cli.arguments import DEFAULT_OUTPUTS, ActiveRunArgument, OutputsOption, echo, find_active_run
from launcher.jobs.job_ids import find_existing_run, select_replica
from launcher.run.directory import MAX_PROFILE_SECONDS, Outputs
from launcher.slurm.commands import Slurm

app = typer.Typer()


@app.command()
def stacks(
    run: ActiveRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Show only this replica group.")] = None,
    full: Annotated[bool, typer.Option("--full", help="Show the full stack trace of each rank.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Show the line of code that each rank of an active run is executing, or its full stack trace."""
    from launcher.jobs import stacks_and_profile

    run_dir, _ = find_active_run(run, outputs)
    for line in stacks_and_profile.request_stacks(run_dir, select_replica(run_dir, run, replica), full=full):
        echo(line)


@app.command()
def profile(
    run: ActiveRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Replica group to trace; default: 0.")] = None,
    rank: Annotated[int, typer.Option(min=0, help="Rank to trace within the replica group.")] = 0,
    seconds: Annotated[
        float, typer.Option(min=0.1, max=MAX_PROFILE_SECONDS, help="Duration of the trace, in seconds.")
    ] = 5.0,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Record a trace of one rank of an active run, for ui.perfetto.dev."""
    from launcher.jobs import stacks_and_profile

    run_dir, _ = find_active_run(run, outputs)
    replica = select_replica(run_dir, run, replica) or 0
    echo(f"done: {stacks_and_profile.request_profile(run_dir, replica, rank, seconds)}")


@app.command()
def text(
    run: Annotated[
        str, typer.Argument(metavar="RUN|DATASET", help="Run or dataset name; default: the latest run.")
    ] = "",
    step: Annotated[int, typer.Option(min=1, help="Step whose samples to show.")] = 1,
    full: Annotated[bool, typer.Option("--full", help="Show each sample in full.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Show the text that a step was trained on and its source files, or preview a dataset."""
    from launcher.cli.step_samples import print_step_samples
    from launcher.data import preview

    if dataset := preview.find_dataset(run, DEFAULT_OUTPUTS / "assets"):
        for line in preview.preview_lines(dataset):
            echo(line)
        return
    print_step_samples(find_existing_run(Outputs(outputs), run, Slurm()), step, full=full)
