"""The command line. Each command parses its arguments, calls the module that does the work, and prints the result."""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import itertools
import os
import re
import shlex
import signal
import sys
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

import launcher
from launcher.cli.options import ClusterSettingsCommand, GroupedCommands, SettingsCommand
from launcher.common import output
from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.common.files import owner_hint
from launcher.common.project_paths import SLURM_LOGS, clone_root, default_outputs
from launcher.config import cli_defaults
from launcher.jobs.job_ids import find_existing_run, is_part_of_run, resolve_run_name, select_replica
from launcher.run.directory import MAX_PROFILE_SECONDS, Outputs, RunDir
from launcher.slurm.commands import Slurm

if TYPE_CHECKING:  # Each command imports its dependencies lazily, to keep startup fast.
    from launcher.lighthouse import LighthouseDir

app = typer.Typer(
    name="launcher",
    cls=GroupedCommands,
    help="Fault-tolerant pretraining on Slurm with torchft and torchtitan.",
    epilog="The manual is in docs/. Run `launcher init docs` to copy it to the current directory.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
)
lighthouse = typer.Typer(
    no_args_is_help=True, help="Start, stop or list lighthouses, which coordinate the replica groups of a run."
)
sandbox = typer.Typer(
    no_args_is_help=True, help="Manage a real Slurm cluster on this one machine, for testing. Requires root."
)
app.add_typer(lighthouse, name="lighthouse")
app.add_typer(sandbox, name="sandbox")

ConfigArgument = Annotated[
    str, typer.Argument(metavar="CONFIG", help="A torchtitan config (.toml) or a run file (.yaml).")
]
ProfileOption = Annotated[str, typer.Option(help="Cluster profile: a name in configs/clusters, or a YAML file.")]
RecipeOption = Annotated[
    str, typer.Option(help="Train a torchtitan 0.4 recipe, given as module:function (docs/guides/torchtitan.md).")
]
LatestRunArgument = Annotated[str, typer.Argument(metavar="RUN", help="Run name or job ID; default: the latest run.")]
ActiveRunArgument = Annotated[str, typer.Argument(metavar="RUN", help="Run name or job ID; default: the active run.")]
SandboxDirOption = Annotated[Path, typer.Option("--dir", resolve_path=True, help="State directory of the sandbox.")]
DEFAULT_SANDBOX_DIR = Path("/run/tft-sandbox")
DEFAULT_OUTPUTS = default_outputs()
OutputsOption = Annotated[
    Path, typer.Option("--outputs", envvar="TFT_OUTPUTS", help="Output directory that contains the runs.")
]
Cluster = Literal["slurm", "local"]
ExportDtype = Literal["float32", "bfloat16", "float16"]


def echo(line: str) -> None:
    """Print a line and flush stdout."""
    print(line, flush=True)


def _warn_and_confirm(warning: str, question: str) -> None:
    """Print a warning and, only in a terminal, exit with 1 unless the user confirms."""
    print(f"warning: {warning}", file=sys.stderr, flush=True)
    if all(map(os.isatty, (0, 1))):
        typer.confirm(question, abort=True)


def _print_version(requested: bool) -> None:
    """If ``requested`` is set, print the version (with the Git commit in a clone) and exit."""
    if not requested:
        return
    from launcher.common.system import run

    root = Path(__file__).resolve().parents[2]
    commit = ""
    if (root / ".git").exists():
        with contextlib.suppress(KitError):
            commit = run(["git", "-C", str(root), "rev-parse", "--short=8", "HEAD"]).stdout.strip()
    echo(f"{launcher.__version__} ({commit})" if commit else launcher.__version__)
    raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Declare ``--version``, the only global option. Its callback does the work."""


@app.command(cls=SettingsCommand)
def submit(
    context: typer.Context,
    config: ConfigArgument = "",
    recipe: RecipeOption = "",
    profile: ProfileOption = "",
    resume: Annotated[
        str,
        typer.Option(
            help="Resume this run, by default from its latest checkpoint: a run name, a checkpoint directory or an "
            "object storage URL."
        ),
    ] = "",
    skip_steps: Annotated[
        int, typer.Option(min=0, metavar="<int>", help="With --resume: skip the training data of this many steps.")
    ] = 0,
    replay: Annotated[
        str, typer.Option(help="Repeat this run's steps bit for bit, from its start or from the --resume checkpoint.")
    ] = "",
    weights: Annotated[
        str, typer.Option("--from", help="Initialize the weights from this Hugging Face model or checkpoint.")
    ] = "",
    cluster: Annotated[Cluster, typer.Option(help="Where to run; `local` uses this machine, without Slurm.")] = "slurm",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Describe the run and print its commands without submitting it.")
    ] = False,
    explain: Annotated[
        bool, typer.Option("--explain", help="Print each setting's value and source, and exit.")
    ] = False,
) -> None:
    """Submit your own command, or the built-in trainer with replica groups, to Slurm or run it locally.

    Put your command after ` -- `: `submit -- torchrun --nnodes 8 --nproc-per-node 8 train.py`.

    For the trainer, put torchtitan flags there instead: `submit --replicas 4 -- --training.steps 500`.
    """
    from launcher.cli.submit_command import CommandLine, SubmitRequest, run_submit_command

    request = SubmitRequest(
        line=CommandLine(options=context.obj, args=context.args, config=config, recipe=recipe, profile=profile),
        resume=resume,
        weights=weights,
        skip_steps=skip_steps,
        replay=replay,
        is_local=cluster == "local",
        dry_run=dry_run,
        explain=explain,
    )
    raise typer.Exit(run_submit_command(request, echo))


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
            help="Install the launcher's hooks in your Python processes: on, off, or observe, which never modifies "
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


@app.command("list")
def list_runs(
    with_ended: Annotated[bool, typer.Option("--all", help="Also list the runs that have ended.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """List the active runs with their verdicts, latest first."""
    from launcher.jobs import runs

    runs.print_run_table(Outputs(outputs), Slurm(), echo, with_ended=with_ended)


def _find_active_run(name: str, outputs: Path) -> tuple[RunDir, Slurm]:
    """Return the run ``name``, or by default this user's only active run, together with a Slurm client.

    A run that is specified by name need not be active. Raises UsageError if there is no such run.
    """
    from launcher.jobs import runs

    slurm = Slurm()
    return runs.find_run_or_active(Outputs(outputs), name, slurm), slurm


@app.command()
def cancel(
    run: ActiveRunArgument = "",
    now: Annotated[bool, typer.Option("--now", help="Stop immediately, without saving a checkpoint.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Stop a run and wait for it to exit, saving a checkpoint first if possible.

    With --now, nothing is saved. Incomplete checkpoints are removed, and a lighthouse that was started for the run
    exits with it.
    """
    from launcher.jobs.cancel import cancel

    run_dir, slurm = _find_active_run(run, outputs)
    if is_part_of_run(run_dir, run):
        _warn_and_confirm(f"unlike `scancel {run}`, this stops all tasks of {run_dir.name}", "Stop the entire run?")
    cancel(run_dir, slurm, echo, now=now)


@app.command()
def scale(
    replicas: Annotated[int, typer.Option(min=1, help="New number of replica groups.")],
    run: ActiveRunArgument = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Add replica groups to a run, which join and heal, or remove the highest-numbered groups."""
    from launcher.jobs import scale

    run_dir, slurm = _find_active_run(run, outputs)
    scale.scale(run_dir, replicas, slurm, os.environ, echo)


@app.command()
def move(
    run: ActiveRunArgument = "",
    node: Annotated[list[str] | None, typer.Option(help="Move replica groups off this node. Can be repeated.")] = None,
    all_nodes: Annotated[
        bool, typer.Option("--all", help="Move the groups off all their nodes, one at a time.")
    ] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Start moving replica groups to other nodes, one at a time, while the run continues.

    The groups move without failing a step. The command returns once the first move has started.
    """
    from launcher.jobs import scale

    if bool(node) == all_nodes:
        raise UsageError("specify either --node NAME or --all")
    run_dir, slurm = _find_active_run(run, outputs)
    scale.move_groups(run_dir, node or [], slurm, echo)


@app.command()
def export(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN", help="Run name, checkpoint directory or object storage URL; default: the latest run."
        ),
    ] = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
    step: Annotated[int | None, typer.Option(help="Step of the checkpoint to export; default: the latest.")] = None,
    out: Annotated[
        Path | None, typer.Option(help="Destination directory; default: export/step-N in the run directory.")
    ] = None,
    dtype: Annotated[
        ExportDtype | None, typer.Option(help="Data type of the exported weights; default: the training dtype.")
    ] = None,
) -> None:
    """Export a checkpoint as a Hugging Face model that the transformers library can load."""
    from launcher.jobs import run_checkpoints

    checkpoint = run_checkpoints.locate_checkpoint(Outputs(outputs), run, step, echo)
    export_dir = run_checkpoints.export_checkpoint(checkpoint, out, dtype or "")
    if (export_dir / "tokenizer.json").is_file():
        echo(f"done: {export_dir}")
    else:
        advice = f"copy the tokenizer files there, or download them with `{LAUNCHER} assets` and export again"
        echo(
            f"exported the weights to {export_dir} without a tokenizer, which is no longer in its directory. "
            f"To process text, {advice}"
        )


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

    uploader.upload_run(find_existing_run(Outputs(outputs), run, Slurm()), storage, echo)


@app.command()
def drill(
    kind: Annotated[str, typer.Argument(help="Fault to inject; omit it to list the available faults.")] = "",
    run: ActiveRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Replica group to target; default: the last one.")] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Inject the fault. Without this flag, only describe the drill.")
    ] = False,
    patience: Annotated[float, typer.Option(min=0, help="Multiply the recovery timeouts by this factor.")] = 1.0,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Describe a fault or, with --yes, inject it into a run and check that the run recovers.

    Exit codes: 0 the run recovered, 3 it did not recover, 2 the drill was rejected, 4 the run's state is unknown.
    """
    from launcher.tools import drills
    from launcher.tools.faults import ALIASES, FAULTS

    if not kind:
        for name, fault in FAULTS.items():
            echo(f"{name:<15}{fault.description}")
        return

    kind = ALIASES.get(kind, kind)
    if kind not in FAULTS:
        raise UsageError(f"unknown drill {kind}; choose one of {', '.join(FAULTS)}")
    run_dir, _ = _find_active_run(run, outputs)
    output.ignore_write_errors()  # The drill must undo its changes even if the reader of its output exits first.
    drills.drill_command(kind, run_dir, select_replica(run_dir, run, replica), echo, yes=yes, timeout_factor=patience)


@app.command()
def monitor(
    run: LatestRunArgument = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
    once: Annotated[bool, typer.Option("--once", help="Print the current status and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="With --once: print the status as one JSON object.")] = False,
    lighthouse_log: Annotated[
        Path | None, typer.Option(help="With --once: read this lighthouse log instead of a run.")
    ] = None,
    replica_log: Annotated[
        list[Path] | None,
        typer.Option(help="With --once: read this replica group log instead of a run. Can be repeated."),
    ] = None,
    prometheus: Annotated[str, typer.Option(metavar="[ADDR:]PORT", help="Serve Prometheus metrics on this port.")] = "",
    act: Annotated[
        bool, typer.Option("--act", help="Also act as the run's guardian, which restarts and requeues replica groups.")
    ] = False,
    with_parent: Annotated[bool, typer.Option("--with-parent", hidden=True)] = False,
    parent: Annotated[int, typer.Option(hidden=True)] = 0,
) -> None:
    """Follow a run until it exits, showing failures and recoveries, and export them to W&B if enabled."""
    from launcher.jobs import runs
    from launcher.monitor.display.follow import print_status
    from launcher.monitor.watcher import Watcher

    logs = [*([lighthouse_log] if lighthouse_log else []), *(replica_log or [])]
    if not once and (as_json or logs):
        raise UsageError("--json, --lighthouse-log and --replica-log require --once")
    if run and logs:
        raise UsageError(f"specify either a run ({run}) or log files (--lighthouse-log, --replica-log), not both")
    if once and (act or prometheus):
        raise UsageError("--act and --prometheus cannot be combined with --once")

    if logs:
        with Watcher.for_log_files(lighthouse_log, replica_log or []) as watcher:
            raise typer.Exit(print_status(watcher, echo=echo, as_json=as_json))

    slurm = Slurm()
    run_dir = runs.find_run_or_latest(Outputs(outputs), run, slurm)
    if once:
        with Watcher.for_run(run_dir, slurm) as watcher:
            raise typer.Exit(print_status(watcher, echo=echo, as_json=as_json))

    if act:
        from launcher.run import run_code

        output.ignore_write_errors()  # The guardian must keep running even if its log is on a full disk.
        run_code.switch_to(run_code.find_code(run_dir), "launcher")

    from launcher.cli.terminal_monitor import follow_in_terminal

    if with_parent:
        from launcher.common.parent import die_with_parent

        die_with_parent(signal.SIGTERM, parent or None)
    try:
        raise typer.Exit(follow_in_terminal(run_dir, slurm, echo, act=act, prometheus=prometheus))
    except KeyboardInterrupt:
        with contextlib.suppress(OSError):
            echo(f"{run_dir.name} is still active; use `{LAUNCHER} cancel {run_dir.cli_argument}` to stop it")
        raise


@app.command()
def status(
    run: LatestRunArgument = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
    as_json: Annotated[bool, typer.Option("--json", help="Print the status as one JSON object.")] = False,
) -> None:
    """Show whether a run is healthy or needs attention, with its progress and problems.

    The exit codes are those of `monitor --once`.
    """
    from launcher.jobs import runs
    from launcher.monitor.display.follow import print_pending_status, print_status
    from launcher.monitor.watcher import Watcher

    slurm = Slurm()
    run_dir = runs.find_run_or_latest(Outputs(outputs), run, slurm)
    if not run_dir.manifest_path.exists():
        raise typer.Exit(print_pending_status(run_dir, slurm, echo=echo, as_json=as_json))
    with Watcher.for_run(run_dir, slurm) as watcher:
        raise typer.Exit(print_status(watcher, echo=echo, as_json=as_json, with_notices=False))


@app.command()
def logs(
    run: LatestRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Show the log of this replica group.")] = None,
    rank: Annotated[int | None, typer.Option(min=0, help="Show the log of this rank within the group.")] = None,
    attempt: Annotated[
        int | None, typer.Option(min=1, help="Show the rank's log from this attempt; default: the latest.")
    ] = None,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="Number of lines to show from the end.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Show the log of a replica group or rank, by default of the rank that caused the latest failure."""
    from launcher.jobs import runs
    from launcher.monitor.display.log_viewer import print_logs, select_logs

    run_dir = runs.find_run_or_latest(Outputs(outputs), run, Slurm())
    note = partial(print, file=sys.stderr, flush=True)
    paths = select_logs(run_dir, select_replica(run_dir, run, replica), rank, attempt, note, follow=follow)
    print_logs(run_dir, paths, lines, follow=follow, echo=echo, note=note)


@app.command()
def stacks(
    run: ActiveRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Show only this replica group.")] = None,
    full: Annotated[bool, typer.Option("--full", help="Show the full stack trace of each rank.")] = False,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Show the line of code that each rank of an active run is executing, or its full stack trace."""
    from launcher.jobs import stacks_and_profile

    run_dir, _ = _find_active_run(run, outputs)
    for line in stacks_and_profile.request_stacks(run_dir, select_replica(run_dir, run, replica), full=full):
        echo(line)


@app.command()
def profile(
    run: ActiveRunArgument = "",
    replica: Annotated[int | None, typer.Option(min=0, help="Replica group to profile; default: 0.")] = None,
    rank: Annotated[int, typer.Option(min=0, help="Rank to profile within the replica group.")] = 0,
    seconds: Annotated[
        float, typer.Option(min=0.1, max=MAX_PROFILE_SECONDS, help="Duration of the profile, in seconds.")
    ] = 5.0,
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Profile one rank of an active run, and write a trace for ui.perfetto.dev."""
    from launcher.jobs import stacks_and_profile

    run_dir, _ = _find_active_run(run, outputs)
    replica = select_replica(run_dir, run, replica) or 0
    echo(f"done: {stacks_and_profile.request_profile(run_dir, replica, rank, seconds)}")


@app.command()
def report(run: LatestRunArgument = "", outputs: OutputsOption = DEFAULT_OUTPUTS) -> None:
    """Write an HTML report of a run, with its loss, replica groups, failures and diagnosed problems."""
    from launcher.extras.report import write_report
    from launcher.jobs import runs

    echo(str(write_report(runs.find_run_or_latest(Outputs(outputs), run, Slurm()))))


@app.command()
def dashboard(
    run: Annotated[str, typer.Argument(help="Run name; default: all runs.")] = "",
    entity: Annotated[str, typer.Option(help="W&B user or team; default: WANDB_ENTITY.")] = "",
    project: Annotated[str, typer.Option(help="W&B project; default: WANDB_PROJECT.")] = "",
    outputs: OutputsOption = DEFAULT_OUTPUTS,
) -> None:
    """Create a Weights & Biases workspace with charts of training, failures and recoveries."""
    from launcher.extras.report import dashboard

    name = resolve_run_name(Outputs(outputs), run, Slurm())
    echo(dashboard.create_dashboard(name, entity, project, Outputs(outputs)))


@app.command()
def assets(
    files: Annotated[list[str] | None, typer.Argument(help="With --text: the files to tokenize.")] = None,
    dataset: Annotated[str, typer.Option(help="Download and tokenize this dataset: c4 or c4_validation.")] = "",
    shards: Annotated[int, typer.Option(min=1, help="With --dataset: number of shards to download.")] = 1,
    text: Annotated[
        bool, typer.Option("--text", help="Tokenize your own files: JSON, CSV, Parquet or plain text.")
    ] = False,
    name: Annotated[str, typer.Option(help="With --text: name of the dataset.")] = "",
    field: Annotated[
        list[str] | None,
        typer.Option(help="With --text: record field that contains the text; default: text. Can be repeated."),
    ] = None,
    encoding: Annotated[str, typer.Option(help="With --text: file encoding, such as cp1252; default: UTF-8.")] = "",
    separator: Annotated[str, typer.Option(help="With --text: string that separates documents.")] = "",
    unescape: Annotated[
        bool, typer.Option("--unescape", help="With --text: decode escape sequences such as \\n in the input.")
    ] = False,
    special_tokens: Annotated[
        bool,
        typer.Option(
            "--special-tokens", help="With --text: encode special tokens in the input as tokens instead of plain text."
        ),
    ] = False,
    end_token: Annotated[
        str | None,
        typer.Option(help="With --text: token to append to each document; default: the tokenizer's end token."),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Remove files that earlier commands added to the dataset.")
    ] = False,
    tokenizer: Annotated[Path, typer.Option(help="Directory of the tokenizer to use.")] = DEFAULT_OUTPUTS
    / "assets/Llama-3.1-8B",
    new_tokenizer: Annotated[
        int | None,
        typer.Option(
            min=cli_defaults.MIN_VOCAB_SIZE,
            help="With --text: train a new tokenizer with this vocabulary size on the input.",
        ),
    ] = None,
    debug: Annotated[bool, typer.Option("--debug", help="Generate a small test corpus locally.")] = False,
    weights: Annotated[bool, typer.Option("--weights", help="Also download the model's weights.")] = False,
    model: Annotated[
        str, typer.Option(help="Hugging Face model whose tokenizer and weights to download.")
    ] = "meta-llama/Llama-3.1-8B",
) -> None:
    """Download the Llama 3.1 tokenizer (requires HF_TOKEN or `hf auth login`), or tokenize a dataset."""
    from launcher.common.system import stop_on_signals
    from launcher.data import preview
    from launcher.data.assets import command
    from launcher.data.assets import debug as debug_corpus
    from launcher.data.assets.formats.documents import ReadOptions

    # An empty shell variable must not select the current directory.
    text_files = [Path(file) for file in files or () if file]
    given = (text, text_files, name)
    if any(given) and not all(given):
        raise UsageError("--text, the files and --name must be given together: `assets --text FILE... --name NAME`")

    with stop_on_signals():
        if dataset:
            directory = command.import_c4(DEFAULT_OUTPUTS, dataset, shards, tokenizer, echo, remove_others=replace)
        elif text_files:
            first, *extra_fields = dict.fromkeys(field or ["text"])
            read_options = ReadOptions(
                field=first,
                extra_fields=tuple(extra_fields),
                encoding=encoding,
                separator=separator.replace("\\n", "\n"),
                unescape=unescape,
                parse_special_tokens=special_tokens,
                end_token=end_token,
            )
            directory = command.import_text(
                DEFAULT_OUTPUTS,
                name,
                text_files,
                tokenizer,
                echo,
                read_options,
                remove_others=replace,
                new_tokenizer=new_tokenizer or 0,
            )
        else:
            directory = (
                debug_corpus.build_debug_corpus(DEFAULT_OUTPUTS)
                if debug
                else command.download_model_assets(DEFAULT_OUTPUTS, model, weights=weights)
            )
    if dataset or text_files or debug:
        for line in preview.preview_lines(directory):
            echo(line)
    echo(f"done: {directory}")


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

    if dataset := preview.find_dataset(run, outputs / "assets"):
        for line in preview.preview_lines(dataset):
            echo(line)
        return
    print_step_samples(find_existing_run(Outputs(outputs), run, Slurm()), step, full=full)


@app.command(cls=SettingsCommand)
def doctor(
    context: typer.Context,
    config: ConfigArgument = "",
    recipe: RecipeOption = "",
    profile: ProfileOption = "",
    deep: Annotated[bool, typer.Option("--deep", help="Test two nodes and the network between them.")] = False,
    no_job: Annotated[bool, typer.Option("--no-job", help="Skip the test job on a compute node.")] = False,
    wait: Annotated[float, typer.Option(min=1, help="Seconds to wait for a free node.")] = 60.0,
) -> None:
    """Check the requirements of a run before you submit it, by default with a test job.

    Pass the same arguments as to `submit`: the settings, then torchtitan flags or your torchrun command after ` -- `.

    Exit codes: 0 no check failed, 1 a check failed, 4 a requested check could not be run.
    """
    from launcher.cli.submit_command import CommandLine
    from launcher.config.setting_layers import resolve_settings
    from launcher.tools.doctor import run_doctor

    line = CommandLine(options=context.obj, args=context.args, config=config, recipe=recipe, profile=profile)
    settings = resolve_settings(line.to_settings(), os.environ, profile, keep_unused_python=True)
    nodes = 0 if no_job else 2 if deep else 1
    raise typer.Exit(run_doctor(settings, os.environ, echo, nodes, wait))


@app.command("gpu-check", cls=ClusterSettingsCommand)
def gpu_check(
    context: typer.Context,
    profile: ProfileOption = "",
    full: Annotated[bool, typer.Option("--full", help="Run all checks, which takes up to 53 minutes.")] = False,
    only: Annotated[str, typer.Option(help="Run only these checks, such as exchange,memory.")] = "",
    cluster: Annotated[
        Cluster | None,
        typer.Option(help="Where to run; default: as a Slurm job, but locally inside a GPU job or without Slurm."),
    ] = None,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for a free node; the job stays queued.")] = 600.0,
    patience: Annotated[float, typer.Option(help="Multiplier for all timeouts, such as 3 on a busy machine.")] = 1.0,
    small: Annotated[bool, typer.Option("--small", help="Use small models, to test the checks themselves.")] = False,
) -> None:
    """Test training and recovery on the GPUs of one node, in at most 10 minutes, and write a report.

    Exit codes: 0 no check failed, 1 a check failed, 2 invalid options or no GPU, 4 a check has not run.
    """
    from launcher.config.setting_layers import resolve_settings
    from launcher.tools.gpu_check import check_job

    settings = resolve_settings(context.obj, os.environ, profile)
    request = check_job.build_request(settings, only=only, full=full, patience=patience, is_small=small)
    raise typer.Exit(check_job.run_gpu_check(request, settings, cluster or "", wait, echo))


@app.command()
def init(
    files: Annotated[
        list[str] | None,
        typer.Argument(
            help="Files or directories to copy, such as configs or docs; default: all except examples and docs."
        ),
    ] = None,
) -> None:
    """Copy the job scripts, configs and profiles to the current directory, to edit them or use them with `sbatch`."""
    from launcher.common import project_paths

    written = list(project_paths.copy_packaged_files(files or project_paths.DEFAULT_INIT_FILES))
    for name in written:
        echo(name)
    SLURM_LOGS.mkdir(parents=True, exist_ok=True)  # Slurm does not create log directories.
    echo(f"done: wrote {len(written)} new files; existing files were not changed")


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


# -- lighthouse ----------------------------------------------------------------------------

HostOption = Annotated[
    str,
    typer.Option(
        envvar="TFT_LIGHTHOUSE_HOST", help="Address at which the nodes reach the lighthouse; default: the host name."
    ),
]
PortOption = Annotated[
    int | None,
    typer.Option(envvar="TFT_LIGHTHOUSE_PORT", min=1, max=65535, help="Port of the lighthouse; default: 29510."),
]
NameOption = Annotated[
    str,
    typer.Option(
        envvar="TFT_LIGHTHOUSE_NAME", help="Name under which runs find the lighthouse; default: <host>-<port>."
    ),
]


def _lighthouse_dir(outputs: Path, host: str, port: int | None, name: str) -> LighthouseDir:
    """Return the directory of the lighthouse ``name`` or, without a name, of the lighthouse at this host and port."""
    from launcher.common.network import advertised_host
    from launcher.lighthouse import LighthouseDir
    from launcher.lighthouse.client import format_url
    from launcher.lighthouse.lighthouse_defaults import DEFAULT_PORT

    output_dir = Outputs(outputs)
    if name:
        return LighthouseDir(output_dir.lighthouses / name)
    return LighthouseDir.for_url(output_dir, format_url(host or advertised_host(), port or DEFAULT_PORT))


@lighthouse.command("up")
def lighthouse_up(
    outputs: OutputsOption = DEFAULT_OUTPUTS,
    host: HostOption = "",
    port: PortOption = None,
    name: NameOption = "",
    heartbeat_timeout_ms: Annotated[
        int,
        typer.Option(min=100, help="Consider a replica group lost after this many milliseconds without a heartbeat."),
    ] = 1500,
    act: Annotated[
        bool,
        typer.Option(help="Start a guardian for the run, which skips Slurm's requeue delays and restarts hung groups."),
    ] = True,
    with_run: Annotated[
        bool, typer.Option("--with-run", help="Exit when the run that the lighthouse serves is over.")
    ] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", help="Run in the background. Without --port, use the next free port if 29510 is taken."
        ),
    ] = False,
) -> None:
    """Start a lighthouse and its guardian, unless they are up. Stop it with Ctrl-C or `lighthouse down`."""
    from launcher.common.network import advertised_host, describe_port_holder
    from launcher.lighthouse import guardian_process, in_use
    from launcher.lighthouse.client import format_url
    from launcher.lighthouse.lighthouse_defaults import DEFAULT_PORT, choose_port, startup_warnings
    from launcher.lighthouse.process import check_name_ownership, start_lighthouse
    from launcher.lighthouse.supervisor import Supervisor
    from launcher.run import run_code

    output_dir = Outputs(outputs)
    has_explicit_port = port is not None
    if port is None:  # In the foreground, as in `slurm/lighthouse.sbatch`, wait for the previous instance's port.
        port = choose_port(output_dir, host or advertised_host(), name) if detach else DEFAULT_PORT
    is_fallback_port = not has_explicit_port and port != DEFAULT_PORT
    folder = _lighthouse_dir(outputs, host, port, name)
    check_name_ownership(folder)
    # A manual `sbatch` needs the log directory, and outputs/ may have been deleted.
    (clone_root() / SLURM_LOGS).mkdir(parents=True, exist_ok=True)
    # A requeued `slurm/lighthouse.sbatch` must fail and retry until its previous instance has exited.
    if not with_run and (detach or "SLURM_JOB_ID" not in os.environ):
        url, wanted = format_url(host or advertised_host(), port), in_use.format_options(heartbeat_timeout_ms, act=act)
        if message := in_use.already_up_message(folder, output_dir, url, wanted, Slurm()):
            echo(message)
            return
    if detach:
        address = start_lighthouse([*sys.argv[1:], f"--port={port}"], folder)
        if is_fallback_port:
            echo(f"port {DEFAULT_PORT} is taken by {describe_port_holder(DEFAULT_PORT)}; using the next free port")
        echo(f"lighthouse up at {address.url} (pid {address.pid})")
        for warning in startup_warnings(output_dir, folder, Slurm()):
            echo(warning)
        return

    output.ignore_write_errors()  # The lighthouse must keep running even if its log is on a full disk.
    run_code.switch_to(run_code.copy_current_code(output_dir.code_copies), "launcher")
    # Query Slurm in the background, so that a slow response does not delay the lighthouse.
    threading.Thread(target=folder.release_if_ended, args=(Slurm(),), daemon=True).start()
    Supervisor(
        folder, output_dir, host=host or advertised_host(), port=port, heartbeat_ms=heartbeat_timeout_ms,
        with_run=with_run, guardian=guardian_process.guardian_argv(output_dir) if act else (), echo=echo,
    ).run()  # fmt: skip


@lighthouse.command("down")
def lighthouse_down(
    outputs: OutputsOption = DEFAULT_OUTPUTS, host: HostOption = "", port: PortOption = None, name: NameOption = ""
) -> None:
    """Stop the lighthouse that `lighthouse up` started on this machine.

    If a run still uses the lighthouse, this prints a warning and, in a terminal, prompts for confirmation.
    """
    from launcher.lighthouse.in_use import stop_warning
    from launcher.lighthouse.lighthouse_defaults import choose_lighthouse_to_stop
    from launcher.lighthouse.process import stop_lighthouse

    folder = _lighthouse_dir(outputs, host, port, name)
    if port is None and not name:
        folder = choose_lighthouse_to_stop(Outputs(outputs), folder, host)
    if warning := stop_warning(folder, Outputs(outputs), Slurm()):
        _warn_and_confirm(warning, "Stop the lighthouse anyway?")
    echo("lighthouse down" if stop_lighthouse(folder, echo) else f"no lighthouse is up at {folder.name}")


@lighthouse.command("status")
def lighthouse_status(outputs: OutputsOption = DEFAULT_OUTPUTS) -> None:
    """List the lighthouses and their runs, removing those that have exited. Exits with 1 if none responds."""
    from launcher.lighthouse.listing import prune_and_list

    if not prune_and_list(Outputs(outputs), echo):
        raise typer.Exit(1)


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


def normalize_argv(args: Sequence[str]) -> list[str]:
    """Expand ``~`` in ``--option=~/path`` and split ``--text=FILE`` in two, leaving arguments after ``--`` unchanged.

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
    """Return a hint about the first flag that starts with a Unicode dash instead of ``--``, or "" if there is none.

    The hint starts with a newline, so that it can be appended to an error message. The first item of ``args``, which is
    the program name, and the value of ``--separator`` are not checked.
    """
    dashes = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212"
    for previous, arg in itertools.pairwise(args):
        if re.match(rf"-?[{dashes}]+([a-z]|$)", arg) and previous != "--separator":
            corrected = "--" + arg.lstrip(f"-{dashes}")
            return f"\n{arg} starts with a Unicode dash, probably from a chat app or word processor; use {corrected}"
    return ""


def main() -> None:
    """Expand ``~`` in options and TFT_OUTPUTS, run the command and exit, printing a KitError or OSError as ``error:``.

    These errors are printed without a traceback. The arguments of `launcher run` are not expanded.
    """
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
