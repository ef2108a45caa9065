"""The single definition of every setting: its type, default, environment variable and help text.

The options of `launcher submit`, the settings reference and the validation of YAML files are all derived from
`Settings`. From highest to lowest precedence, the layers are: command line, environment, run file, cluster profile
and default value.
"""

from __future__ import annotations

import difflib
import json
import os
import re
import shlex
import socket
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, cast, get_args, get_origin

import yaml
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError
from pydantic.fields import FieldInfo

from launcher.common import project_paths, text_files
from launcher.common.errors import UsageError
from launcher.common.import_paths import SAFE_PATH_VARIABLE as SAFE_PATH_VARIABLE
from launcher.common.network import advertised_host
from launcher.common.protocol.rank_settings import RANK_SETTINGS, rank_variables
from launcher.common.system import SLURM_CONNECTION_VARIABLES, format_command
from launcher.config import cli_defaults, storage_urls
from launcher.run.run_kind import ALL_KINDS, COMMAND_KINDS, TORCHFT_KINDS, TRAINER_KINDS, RunKind

#: Directory of the cluster profiles.
PROFILES_DIR = "configs/clusters"
#: Settings whose values are combined across layers. For all others, the highest layer wins.
CUMULATIVE_SETTINGS = ("flags", "sbatch_flags", "variables")
#: Values that reset a setting to its default, unless the setting is cumulative.
EMPTY_VALUES: tuple[Any, ...] = ("", [], {})
#: File extensions of run files and profiles.
YAML_SUFFIXES = (".yaml", ".yml")
#: Valid ``TFT_`` variables that are not run settings.
OTHER_VARIABLES = ("TFT_PROFILE", "TFT_LIGHTHOUSE_NAME", "TFT_KIT", "TFT_SHELL")
#: Contains, as JSON, the original values of the shell variables that are restored for a user's command. A null value
#: means that the variable was not set.
SAVED_SHELL_VARIABLE = "TFT_SHELL"
#: sbatch flags that the launcher sets itself or does not support, in addition to all that start with ``--gpus``.
RESERVED_SBATCH_FLAGS = (
    *("--array", "--nodes", "--output", "--error", "--export", "--export-file"),
    *("--cluster", "--clusters", "--wait"),
)
#: Layer names for the environment and the command line. Other layers are mostly named after their file.
ENVIRONMENT_LAYER, COMMAND_LINE_LAYER = "$", "command line"


# -- Types -------------------------------------------------------------------------------


def expand_home(text: Any) -> Any:
    """Expand a leading ``~`` in a string, which a shell does not do in ``--outputs=~/runs``."""
    return os.path.expanduser(text) if isinstance(text, str) else text


def _find_file(path: Any) -> Any:
    """Return ``path``, or its copy in the package if only that exists, preserving the type."""
    return type(path)(project_paths.find_file(path)) if path else path


def _split_words(value: Any) -> Any:
    """Split a string as a shell would, ignoring commas between flags, or drop the null entries of a list."""
    if isinstance(value, list):
        return [arg for arg in value if arg is not None]
    # Flags may be separated by commas.
    return shlex.split(re.sub(r",\s+(?=--)", " ", value)) if isinstance(value, str) else value


def _split_flag_entries(args: Any) -> Any:
    """Split list entries that look like a long flag and its value (``--mem 900G``) or like several long flags.

    Other entries, and values that are not lists, are returned unchanged.
    """
    if not isinstance(args, list):
        return args
    # A value after ``=`` may contain spaces, so such an entry is only split if another flag follows.
    entries = (shlex.split(arg) if re.match(r"--[\w.-]+\s|--.*\s--", str(arg)) else [arg] for arg in args)
    return [arg for entry in entries for arg in entry]


def _normalize_sbatch_flags(args: list[str]) -> list[str]:
    """Return the sbatch flags in the form ``--name=value``, rejecting those that users may not set.

    Raises ValueError for a value without a flag, and for a flag that the launcher sets itself or does not support. A
    short flag such as ``-p`` is treated as a value.
    """
    flags: list[str] = []
    for arg in args:
        if arg.startswith("--"):
            flags.append(arg)
        elif flags and "=" not in flags[-1]:
            flags[-1] += f"={arg}"
        else:
            raise ValueError(f"{arg} is not a flag; write each flag as --name=value")
    for flag in flags:
        if flag.partition("=")[0] in RESERVED_SBATCH_FLAGS or flag.startswith("--gpus"):
            raise ValueError(f"{flag} cannot be set here, because the launcher sets it or does not support it")
    return flags


def _split_modules(value: Any) -> Any:
    """Split module names that are separated by spaces, commas or semicolons."""
    entries = _split_words(value)
    return (
        [name for entry in entries for name in re.split(r"[\s,;]+", entry) if name]
        if isinstance(entries, list)
        else entries
    )


def _normalize_storage_url(text: str) -> str:
    """Return the validated object storage URL, or "" if ``text`` is empty or ``off``."""
    return "" if text in ("", "off") else storage_urls.validate_storage_url(text)


def _normalize_interfaces(value: Any) -> str:
    """Validate interface names, given as a list or a comma-separated string, and return them comma-separated."""
    listed = value if isinstance(value, list) else str(value).split(",")
    names = [str(name).strip() for name in listed if name is not None]
    for name in names:
        if not re.fullmatch(r"[^\s/,:]{1,15}", name):  # Linux's rules for interface names.
            raise ValueError(f"{name!r} is not a valid network interface name; use a list such as ib0,ib1")
    return ",".join(names)


def _normalize_variables(value: Any) -> Any:
    """Expand ``~`` in variables and drop null values, rejecting invalid, ``TFT_`` and secret-looking names.

    A name looks like a secret if it ends in TOKEN, SECRET, PASSWORD, KEY or WEBHOOK.
    """
    if not isinstance(value, dict):
        return value
    for name in map(str, value):
        if re.search(r"(?i)(TOKEN|SECRET|PASSWORD|KEY|WEBHOOK)$", name):
            raise ValueError(f"{name} looks like a secret; export it in your shell instead")
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
            raise ValueError(f"{name!r} is not a valid variable name")
        if name.startswith("TFT_"):  # It would bypass the validation of the settings.
            keys = {variable: f"the setting `{key}`" for key, variable in VARIABLES.items()}
            raise ValueError(f"instead of {name}, use {keys.get(name, 'a setting')}")
    return {name: expand_home(text) for name, text in value.items() if text is not None}


NonNegativeInt = Annotated[int, Field(ge=0)]
PositiveInt = Annotated[int, Field(ge=1)]
#: Counts that no cluster reaches. A larger value would exhaust the login node before Slurm could reject it.
NodeCount = Annotated[int, Field(ge=0, le=100_000)]
RankCount = Annotated[int, Field(ge=1, le=1024)]
Port = Annotated[int, Field(ge=1, le=65535)]
ExpandedPath = Annotated[Path, BeforeValidator(expand_home)]
Words = Annotated[list[str], BeforeValidator(_split_words)]
SbatchFlags = Annotated[Words, BeforeValidator(_split_flag_entries), AfterValidator(_normalize_sbatch_flags)]


# -- Setting definitions -----------------------------------------------------------------


def setting(
    default: Any,
    meaning: str = "",
    variable: str = "TFT_",
    sbatch: str = "",
    *,
    kinds: Iterable[RunKind] = ALL_KINDS,
    **more: Any,
) -> Any:
    """Return the pydantic field for a setting, with its help text, variable, sbatch flag and kinds of runs.

    Args:
        default: The default value.
        meaning: The help text. A setting without it has no option and is not listed in the manual.
        variable: The environment variable that sets the value and, for the launcher's own variables, passes it to the
            tasks. ``TFT_`` is completed with the setting's name, and "" means no variable.
        sbatch: The sbatch flag that receives the value.
        kinds: The kinds of runs that the setting affects. For any other kind, `submit` prints a warning.
        more: Further arguments for pydantic's ``Field``.
    """
    extra: Any = {"variable": variable, "sbatch": sbatch, "kinds": frozenset(kinds)}
    return Field(default, description=meaning, json_schema_extra=extra, **more)


class Settings(BaseModel):
    """The validated, immutable settings of a run, and their conversion to variables and sbatch flags."""

    model_config = ConfigDict(frozen=True, extra="forbid")
    _sources: dict[str, str] = {}
    _unused_python_source: str = ""

    # Training.
    config: Annotated[ExpandedPath, AfterValidator(_find_file)] = setting(
        Path("configs/llama3.1-8b.toml"), "torchtitan config file", validate_default=True, kinds=TRAINER_KINDS
    )
    flags: Words = setting([], "flags for torchtitan, which override the config file", "TFT_EXTRA_ARGS")
    script: Annotated[str, BeforeValidator(expand_home), AfterValidator(_find_file)] = setting(
        "",
        "train with your own Python script, which must use torchft (docs/guides/torchft-scripts.md)",
        variable="",
        kinds=ALL_KINDS - TRAINER_KINDS,
    )
    python: str = setting(
        "",
        "Python interpreter that runs `--script`; its environment does not need the launcher installed",
        kinds=ALL_KINDS - TRAINER_KINDS,
    )
    resume_args: Words = setting(
        [],
        "flags to add to your command when it restarts after saving a checkpoint, such as --init_from=resume",
        kinds=COMMAND_KINDS,
    )
    hooks: Literal["on", "observe", "off"] = setting(
        cli_defaults.HOOKS,
        "install the launcher's hooks in your Python processes; `observe` never modifies your files",
        "TFT_USE_HOOKS",
        kinds=COMMAND_KINDS,
    )
    hang_after: NonNegativeInt = setting(
        cli_defaults.HANG_AFTER_SECONDS,
        "restart your command after this many seconds without progress; 0 disables hang detection",
        kinds=[RunKind.PLAIN_COMMAND],
    )
    method: Literal["", "hsdp", "ddp", "local-sgd", "diloco"] = setting(
        "", "how the replica groups synchronize; default: hsdp (docs/guides/models.md)", kinds=TORCHFT_KINDS
    )
    trainer: Literal["kit", "torchtitan"] = setting(
        "kit",
        "`kit` is the built-in trainer; `torchtitan` runs torchtitan's training step inside the built-in loop",
        kinds=TRAINER_KINDS,
    )
    sums: Literal["exact", "float", "bfloat16", "float8"] = setting(
        "exact",
        "precision in which gradients are summed and sent between replica groups. `exact` is float32 with a "
        "reproducible result (not exact arithmetic), and `float` is an alias for it. `bfloat16` sends half the bytes "
        "and `float8` about a quarter (docs/guides/network.md)",
        kinds=[RunKind.BUILTIN_TRAINER],
    )
    overlap: Literal["auto", "off", "on"] = setting(
        "auto",
        "send gradients during the backward pass; `auto` does so with FSDP, unless `launcher gpu-check` failed",
        kinds=TRAINER_KINDS,
    )
    micro_batches_per_group: NonNegativeInt = setting(
        0,
        "set the global batch size so that each replica group computes N micro-batches per step; scaling and resuming "
        "keep that batch size. 0 uses the batch size of the config",
        kinds=TRAINER_KINDS,
    )
    batch_schedule: str = setting(
        "fixed",
        "while replica groups are missing, `fixed` keeps the batch size and `elastic` keeps the step time; a recorded "
        "schedule such as 1:8,12:7,40:8 repeats the steps of an elastic run (docs/guides/models.md)",
        kinds=[RunKind.BUILTIN_TRAINER],
    )
    compare_every: NonNegativeInt = setting(
        256,
        "check for silent data corruption (SDC) every N steps; 0 disables the check. On GPUs, the check runs only with "
        "`-- --debug.deterministic`",
        kinds=TRAINER_KINDS,
    )
    max_skipped_steps: NonNegativeInt = setting(
        0,
        "skip up to N consecutive steps whose gradient is not finite, instead of stopping the run",
        kinds=TRAINER_KINDS,
    )

    # Checkpoints and alerts.
    keep_every: NonNegativeInt = setting(
        0, "keep a permanent checkpoint every N steps, such as 5000; 0 keeps none permanently", kinds=TRAINER_KINDS
    )
    storage: Annotated[str, AfterValidator(_normalize_storage_url)] = setting(
        "",
        "upload checkpoints to this object storage URL, such as s3://bucket/llama; `off` disables uploads",
        kinds=TRAINER_KINDS,
    )
    after_checkpoint: str = setting(
        "", "shell command to run after each checkpoint (docs/guides/checkpoints.md)", kinds=TRAINER_KINDS
    )
    on_alert: str = setting("", "shell command to run for each alert (docs/guides/monitoring.md)")

    # Size and hardware.
    replicas: NodeCount = setting(0, "number of replica groups; optional for your own command", variable="")
    start_wait: NonNegativeInt = setting(
        300, "seconds to wait for all replica groups before the first step", kinds=TRAINER_KINDS
    )
    min_replicas: PositiveInt = setting(
        1,
        "minimum number of replica groups needed to start training once `--start-wait` has expired",
        kinds=TRAINER_KINDS,
    )
    up_to: NodeCount = setting(
        0,
        "grow to this many replica groups while nodes are idle (docs/guides/operations.md)",
        variable="",
        kinds=[RunKind.BUILTIN_TRAINER],
    )
    nodes_per_replica: Annotated[NodeCount, Field(ge=1)] = setting(1, "number of nodes per replica group")
    spare_nodes: NodeCount = setting(
        0, "number of extra nodes to allocate as replacements for failed nodes", kinds=[RunKind.PLAIN_COMMAND]
    )
    gpus_per_node: RankCount = setting(8, "number of GPUs per node", "SLURM_GPUS_ON_NODE")
    gpu_type: str = setting("", "GPU type to request, such as h100, if your cluster requires one", variable="")
    device: Literal["cuda", "cpu"] = setting("cuda", "device to train on")
    ranks_per_node: RankCount | None = setting(None, "number of training processes per node; default: one per GPU")

    # Slurm options.
    name: str = setting("", "Slurm job name", "", "--job-name")
    partition: str = setting("", "Slurm partition", "SBATCH_PARTITION", "--partition")
    account: str = setting("", "Slurm account to charge", "SBATCH_ACCOUNT", "--account")
    qos: str = setting("", "Slurm quality of service (QOS)", "SBATCH_QOS", "--qos")
    time_limit: str = setting(
        "", "Slurm time limit, such as 1-00:00:00; it starts over after each requeue", "SBATCH_TIMELIMIT", "--time"
    )
    sbatch_flags: SbatchFlags = setting([], "additional sbatch flags", variable="")
    lines: Words = setting([], variable="")
    """Flags from the `#SBATCH` lines of the user's job script. All flags that the launcher sets override them."""
    idle_flags: SbatchFlags = setting(
        [],
        "sbatch flags for the extra replica groups of `--up-to`, such as --partition=preemptible",
        variable="",
        kinds=[RunKind.BUILTIN_TRAINER],
    )

    # Environment on the nodes.
    environment: ExpandedPath = setting(
        Path(".env"),
        "Python environment for the tasks, on a shared file system; if the default does not exist, the launcher's "
        "own environment is used",
        "TFT_ENV",
    )
    modules: Annotated[list[str], BeforeValidator(_split_modules)] = setting(
        [], "environment modules to load in each task"
    )
    container: Annotated[str, BeforeValidator(expand_home)] = setting(
        "", "container image for the tasks: an Apptainer file, or any image that pyxis accepts"
    )
    interface: str = setting("", "network interface for NCCL and gloo, in NCCL_SOCKET_IFNAME syntax, such as eth0")
    interfaces: Annotated[str, BeforeValidator(_normalize_interfaces)] = setting(
        "",
        "network interfaces for TCP traffic, such as ib0,ib1; each rank on a node uses one of them",
        kinds=ALL_KINDS - COMMAND_KINDS,
    )
    outputs: ExpandedPath = setting(Path("outputs"), "output directory for runs, on a shared file system")
    variables: Annotated[dict[str, str], BeforeValidator(_normalize_variables)] = setting(
        {}, "additional environment variables for the tasks", variable=""
    )

    # Lighthouse.
    lighthouse: str = setting(
        "",
        "URL of the lighthouse to use; default: an unclaimed lighthouse, or a new one",
        "TORCHFT_LIGHTHOUSE",
        kinds=TORCHFT_KINDS,
    )
    lighthouse_host: str = setting(
        "", "address at which the nodes reach a lighthouse on this machine; default: the host name", kinds=TORCHFT_KINDS
    )
    lighthouse_port: Port = setting(
        cli_defaults.LIGHTHOUSE_PORT, "first port to try for a new lighthouse", kinds=TORCHFT_KINDS
    )

    # Rarely needed or internal settings, which have environment variables but no options.
    command: bool = setting(False)
    """Whether `script` is a command that runs unchanged and starts its own ranks."""
    fewest_nodes: NonNegativeInt = setting(0)
    """Minimum number of nodes with which that command can train, or 0 if it requires all of them."""
    alone: bool = setting(False)
    """Whether the script runs without a distributed setup, because the user gave ``python``, not ``torchrun``."""
    run: str = setting("")
    """The existing run that the tasks of an array join."""
    node_address: str = setting(socket.gethostname())
    restarts: int = setting(3)
    """Limit on a replica group's in-place restarts on one node, within 10 minutes or without progress."""
    requeues: int = setting(10)
    """Limit on a replica group's requeues without progress."""
    notice: float = setting(600.0, variable="TFT_TIME_LIMIT_NOTICE", ge=0, allow_inf_nan=False)
    """Seconds before the time limit at which Slurm signals a task. The default matches the job script's header."""
    min_step_seconds: float = setting(0.0, kinds=TRAINER_KINDS | {RunKind.SCRIPT}, le=86_400)
    quorum_each_step: bool = setting(False, kinds=TRAINER_KINDS)
    """Request a quorum at every step, as torchft does, instead of only when the quorum needs to change."""

    @classmethod
    def from_task_env(cls, env: Mapping[str, str]) -> Settings:
        """Read and validate the settings in a task's environment, and look up the node's address unless it is set."""
        settings = merge_layers((ENVIRONMENT_LAYER, settings_in_env(env)))
        if "node_address" in settings.model_fields_set:
            return settings
        return settings.model_copy(update={"node_address": advertised_host(settings.interface)})

    @property
    def has_environment(self) -> bool:
        """Whether `environment` has ``bin/activate`` or, like a conda environment, at least ``bin/python``."""
        return any((self.environment / "bin" / name).is_file() for name in ("activate", "python"))

    @property
    def kind(self) -> RunKind:
        """The kind of run: what trains (a trainer, or a user's script or command), and whether it uses torchft."""
        return RunKind.derive(
            trainer=self.trainer, script=self.script, python=self.python, has_replica_groups=self.replicas > 0
        )

    @property
    def uses_torchft(self) -> bool:
        """Whether the run has replica groups that form a quorum. A user's command does only if `replicas` is set."""
        return self.kind is not RunKind.PLAIN_COMMAND

    @property
    def num_array_tasks(self) -> int:
        """Number of tasks in the job array."""
        return max(1, self.replicas)

    @property
    def min_nodes(self) -> int:
        """Minimum number of nodes needed to start: all of a group's, unless a plain command sets `fewest_nodes`.

        torchft groups need all of their nodes, because their rank counts must match.
        """
        maximum = self.nodes_per_replica
        return maximum if self.uses_torchft else min(self.fewest_nodes or maximum, maximum)

    @property
    def local_world_size(self) -> int:
        """Number of ranks per node: always 1 with ``ddp``, and otherwise `ranks_per_node` or else one per GPU."""
        return 1 if self.method == "ddp" else self.ranks_per_node or self.gpus_per_node

    @property
    def requested_gpus(self) -> int:
        """Number of GPUs to request from Slurm on each node, which is at most `gpus_per_node`.

        A CPU run requests none, unless `gpus_per_node` was set explicitly. Otherwise, ``ddp`` and a user's command
        request one GPU per rank, and other runs request all GPUs.
        """
        if self.device == "cpu" and "gpus_per_node" not in self.model_fields_set:
            return 0
        if self.method == "ddp":
            return 1
        return min(self.local_world_size, self.gpus_per_node) if self.command else self.gpus_per_node

    @property
    def display_command(self) -> str:
        """The user's command, formatted for display, or "" if the run has none."""
        return format_command(self.script, self.flags) if self.kind.has_own_environment else ""

    def task_env(self, env: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables to add to ``env`` in order to pass these settings to the Slurm tasks.

        They include the explicit settings, an empty value for each setting that was reset, and internal variables.

        ``env`` is the submitter's environment. Its variables take precedence over those in the `variables` setting.
        """
        variables = {name: text for name, text in self.variables.items() if name not in env}
        for name in self.model_fields_set:
            if VARIABLES.get(name, "").startswith(("TFT_", "TORCHFT_")):
                variables[VARIABLES[name]] = to_env_value(getattr(self, name))
        # Clear the variable of each setting that was reset, so that the inherited value does not apply again.
        variables |= {VARIABLES[name]: "" for name in self._sources.keys() - self.model_fields_set if name in VARIABLES}

        if self.container and self.variables:  # With pyxis, the image's variables win unless they are listed here.
            names = [*self.variables, *filter(None, [env.get("PYXIS_CONTAINER_ENV")])]
            variables["PYXIS_CONTAINER_ENV"] = ",".join(names)
        if self.kind.is_user_code:
            variables.pop("TFT_EXTRA_ARGS", None)  # The flags are already part of the command.
        if self.kind.has_own_environment:
            # Save the variables that change when the launcher activates its environment or starts a process.
            saved_names = ("USER", "VIRTUAL_ENV", "VIRTUAL_ENV_PROMPT", SAFE_PATH_VARIABLE)
            variables[SAVED_SHELL_VARIABLE] = json.dumps({name: env.get(name) for name in saved_names})
            if project_paths.shadowing_module():  # The tasks must not import it in place of the launcher.
                variables[SAFE_PATH_VARIABLE] = "1"
        if (scripts_root := project_paths.scripts_root()) or "TFT_KIT" in env:
            variables["TFT_KIT"] = scripts_root
        if self.command and not self.ranks_per_node:  # The command determines its own rank count.
            return variables
        return variables | {"TFT_RANKS_PER_NODE": str(self.local_world_size)}

    def rank_env(self) -> dict[str, str]:
        """Return the ``TFT_`` variables for the settings that the ranks read, including those at their default."""
        return rank_variables(**{name: getattr(self, name) for name in RANK_SETTINGS})

    def to_sbatch_flags(self) -> list[str]:
        """Return the sbatch flags for these settings, which override the job script's directives.

        The flags cover the array, nodes, GPUs and Slurm options. If only some of a node's GPUs are requested, the node
        is shared, with a fixed number of CPUs and amount of memory per GPU. If the user's ``#SBATCH`` lines request
        GPUs, they take precedence unless `gpus_per_node` was set explicitly.
        """
        flags = [f"--array=0-{self.num_array_tasks - 1}" if self.num_array_tasks > 1 else "--array=0", "--export=ALL"]
        # Slurm allocates as many nodes as are free. Spare nodes stay idle.
        max_nodes = self.nodes_per_replica + self.spare_nodes
        if self.min_nodes < max_nodes:
            flags.append(f"--nodes={self.min_nodes}-{max_nodes}")
            # With --no-kill, only the job script can stop a job that lost its first node. The scripts in this directory
            # may be from an older version that does not do that.
            if "tft_outlive_first_node" in project_paths.find_file(project_paths.COMMON_SCRIPT).read_text():
                flags.append("--no-kill")
        elif self.nodes_per_replica > 1 or self.lines:
            flags.append(f"--nodes={self.nodes_per_replica}")
        if 0 < self.requested_gpus < self.gpus_per_node:
            # Share the node. `--oversubscribe` is equivalent, but since Slurm 23.02, sbatch rejects it if the job
            # script has `--exclusive`. The CPUs and memory per GPU are chosen so that an H100 node fits eight shares.
            flags += [
                "--exclusive=oversubscribe",
                f"--cpus-per-task={self.requested_gpus * 8}",
                f"--mem={self.requested_gpus * 64}G",
            ]
        gpus = f"{self.gpu_type and f'{self.gpu_type}:'}{self.requested_gpus}" if self.requested_gpus else ""
        if "gpu" in " ".join(self.lines) and "gpus_per_node" not in self.model_fields_set:
            gpus = "".join(re.findall(r"--gpus-per-node[= ](\S+)", " ".join(self.lines))[-1:])
        flags.append(f"--gpus-per-node={gpus}")  # Always override the job script's GPU count.

        for name, flag in SBATCH_FLAGS.items():
            if value := getattr(self, name):
                flags.append(f"{flag}={value}")
        return [*flags, *self.sbatch_flags]

    def source_of(self, name: str) -> str:
        """Return the layers that set a setting, such as ``command line`` or ``$TFT_ENV``, or else ``default``."""
        return self._sources.get(name, "default")

    @property
    def unused_python_source(self) -> str:
        """The layer whose `python` setting was dropped because there is no script to run with it, or else ""."""
        return self._unused_python_source

    def explain(self) -> list[tuple[str, str, str]]:
        """Return the name, value (``-`` if empty) and source of every setting that has help text."""
        return [
            (name, to_env_value(getattr(self, name)) or "-", self.source_of(name))
            for name, field in Settings.model_fields.items()
            if field.description
        ]


def _field_metadata(key: str) -> dict[str, Any]:
    """Map each setting's name to its ``variable``, ``sbatch`` or ``kinds`` metadata, omitting empty values."""
    fields = Settings.model_fields.items()
    metadata = {name: cast("dict[str, Any]", field.json_schema_extra)[key] for name, field in fields}
    return {name: value for name, value in metadata.items() if value}


VARIABLES = {
    name: f"TFT_{name.upper()}" if text == "TFT_" else text for name, text in _field_metadata("variable").items()
}
SBATCH_FLAGS = _field_metadata("sbatch")
#: The kinds of runs that each setting affects.
APPLICABLE_KINDS: dict[str, frozenset[RunKind]] = _field_metadata("kinds")


def _option_help(name: str, field: FieldInfo) -> tuple[str, str]:
    """Return the metavar and the help text of a setting's option."""
    description = field.description or ""
    default = "" if name == "replicas" else to_env_value(field.default)  # For `replicas`, 0 means unset.
    is_choice, is_number = get_origin(field.annotation) is Literal, "int" in str(field.annotation)
    value = "|".join(filter(None, get_args(field.annotation))) if is_choice else "int" if is_number else "str"
    return f"<{value}>", f"{description[0].upper()}{description[1:]}." + (f"  [default: {default}]" if default else "")


def to_env_value(value: Any) -> str:
    """Format a value for an environment variable: lists and dicts as shell words, and None as ""."""
    if isinstance(value, dict):
        return shlex.join(f"{name}={text}" for name, text in value.items())
    if isinstance(value, list):
        return shlex.join(value)
    return "" if value is None else str(value)


#: Metavar and help text of each setting that is an option. `config` is a positional argument, `flags` follow ` -- `,
#: and `variables` has no command-line form.
OPTIONS = {
    name: _option_help(name, field)
    for name, field in Settings.model_fields.items()
    if field.description and name not in ("config", "flags", "variables")
}


# -- Resolving the layers ----------------------------------------------------------------


def without_job_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return ``env`` without its ``SLURM_`` and ``SRUN_`` variables, except those needed to reach Slurm.

    The removed variables may come from an enclosing Slurm job.
    """
    job_prefixes = ("SLURM_", "SRUN_")
    return {
        name: value
        for name, value in env.items()
        if name in SLURM_CONNECTION_VARIABLES or not name.startswith(job_prefixes)
    }


def resolve_settings(
    options: Mapping[str, Any],
    env: Mapping[str, str],
    profile: str = "",
    base_layer: tuple[str, Mapping[str, Any]] = ("", {}),
    *,
    keep_unused_python: bool = False,
) -> Settings:
    """Return the settings from the options, environment variables, run file and profile, in that order of precedence.

    If neither `environment` nor `container` is set, this process's Python environment replaces the default ``.env`` in
    two cases: if ``.env`` is missing, or if this process's environment comes from `make recipes`. Raises UsageError for
    invalid settings.

    Args:
        options: The command-line values. ``config`` may name a run file: a YAML file with settings and, optionally, a
            profile name.
        env: The environment variables.
        profile: The cluster profile, as a name in configs/clusters or a path.
        base_layer: The name and values of a layer that all other layers override.
        keep_unused_python: Keep `python` even if there is no script, so that the interpreter can be tested.
    """
    env = without_job_variables(env)
    options = dict(options)
    if not options.get("config"):
        options.pop("config", None)  # No config was specified.
    run_file = ""
    run_values: dict[str, Any] = {}
    if str(options.get("config") or "").lower().endswith(YAML_SUFFIXES):
        run_file = expand_home(str(options.pop("config")))
        run_values = expand_layer(run_file, read_yaml(Path(run_file)), env)
        text_files.reject_empty_config(run_file, run_values, options.get("flags") or ())
    run_profile = str(run_values.pop("profile", None) or "")

    layers = [base_layer]
    profile_source = "--profile" if profile else "$TFT_PROFILE" if env.get("TFT_PROFILE") else run_file
    if profile := profile or env.get("TFT_PROFILE") or run_profile:
        path = profile_path(profile, profile_source)
        layers.append((str(path), expand_layer(str(path), read_yaml(path), env)))
    layers.append((run_file, run_values))
    layers += [
        (layer, expand_layer(layer, values, env))
        for layer, values in ((ENVIRONMENT_LAYER, settings_in_env(env)), (COMMAND_LINE_LAYER, options))
    ]
    settings = merge_layers(*layers)
    if settings.python and not settings.script and not keep_unused_python:
        replicas = {} if settings.replicas else {"replicas": "1"}  # `python` made this setting optional.
        without_python = {**options, **replicas, "config": run_file or options.get("config"), "python": ""}
        trainer_settings = resolve_settings(without_python, env, profile, base_layer)
        trainer_settings._unused_python_source = settings.source_of("python")
        return trainer_settings

    is_explicit = "environment" in settings.model_fields_set
    has_recipes = Path(sys.prefix, "recipes").is_dir()  # The environment from `make recipes`, a superset of .env.
    if is_explicit or settings.container or (settings.has_environment and not has_recipes):
        return settings
    return merge_layers(("this command", {"environment": sys.prefix}), *layers)


def expand_layer(layer: str, options: Mapping[str, Any], env: Mapping[str, str]) -> dict[str, Any]:
    """Return one layer's values with ``$VARIABLES`` expanded, and with ``none`` converted to a reset to the default.

    For a setting that is a path or is empty by default, ``none`` or ``false`` becomes "", which resets the setting.

    The shell commands `after_checkpoint` and `on_alert` are never expanded. A value from the command line or the
    environment is expanded only if it starts with ``$``, and never for the config, script, interpreter, `flags` or
    `resume_args`. Raises UsageError if a variable cannot be expanded.
    """
    is_from_shell = layer in (ENVIRONMENT_LAYER, COMMAND_LINE_LAYER)
    values = {}
    for name, text in options.items():
        # Users familiar with Python or YAML reset a string, path or list with ``none`` or ``false``. Numbers are
        # excluded, because ``none`` could mean 0 instead of the default.
        field = Settings.model_fields.get(name)
        can_be_empty = field is not None and (field.default in EMPTY_VALUES or isinstance(field.default, Path))
        if can_be_empty and isinstance(text, str) and text.lower() in ("none", "false"):
            values[name] = ""
            continue

        # The two hook commands run in a shell, which expands their variables. Values from the command line or
        # environment have already been through a shell, except for a single-quoted path that starts with a variable.
        is_literal = name in ("config", "flags", "resume_args", "script", "python") or not str(text).startswith("$")
        if name in ("after_checkpoint", "on_alert") or (is_from_shell and is_literal):
            values[name] = text
            continue
        try:
            values[name] = expand_variables(text, {"HOME": os.path.expanduser("~"), **env})
        except ValueError as error:
            raise UsageError(f"{source_label(name, layer)}: {name}: {error}") from None
        if name in ("flags", "resume_args"):
            values[name] = _split_flag_entries(values[name])
    return values


def expand_variables(raw: Any, env: Mapping[str, str]) -> Any:
    """Expand variables in a string, list or dict, raising ValueError for an empty or unset one without a default.

    The values of a dict can refer to its earlier keys.

    Raises:
        ValueError: A variable has no value and no default, or a string starts with an unsupported shell expansion.
    """
    # Matches ``$HOME``, ``${HOME}``, ``${HOME:-/home/me}``, the start of any other expansion, or an escaped ``$``.
    pattern = r"\\\$|\$([A-Za-z_]\w*)|\$\{(\w+)(?::?-([^}]*))?\}|(\$[({]|`)"

    def replacement(match: re.Match[str]) -> str:
        """Return the text that replaces one match, such as a variable's value or its default.

        Raises ValueError if a variable has neither, or if the string starts with unsupported shell syntax.
        """
        name = match[1] or match[2]
        if match[4] and match.start():  # Later in a string, it may be part of a path or of plain text.
            return match[4]
        if match[4]:
            raise ValueError(f"{match[4]} is shell syntax, which is not supported here; write the literal value")
        if name and not env.get(name) and match[3] is None:
            raise ValueError(
                f"${name} is empty or not set; export it, or write the literal value. (A job's variables exist only "
                "on its nodes.) "
                r"For a literal dollar sign, write \$"
            )
        return (env.get(name) or match[3]) if name else "$"

    if isinstance(raw, dict):
        scope = dict(env)
        for name, text in raw.items():
            if text is not None:
                scope[name] = expand_variables(text, scope)
        return {name: text and scope[name] for name, text in raw.items()}
    if isinstance(raw, list):
        return [expand_variables(item, env) for item in raw]
    return re.sub(pattern, replacement, raw) if isinstance(raw, str) else raw


def settings_in_env(env: Mapping[str, str]) -> dict[str, str]:
    """Return the settings whose variables are non-empty in ``env``, or raise UsageError for an unknown ``TFT_`` name.

    Empty variables count as unset, because scripts often export them.
    """
    known = {*VARIABLES.values(), *OTHER_VARIABLES}
    if unknown := [name for name in env if name.startswith("TFT_") and name not in known]:
        matches = difflib.get_close_matches(unknown[0], known, n=1)
        hint = f"; did you mean {matches[0]}?" if matches else "; unset it"
        raise UsageError(f"{unknown[0]} is not a launcher variable{hint}")
    return {name: env[variable] for name, variable in VARIABLES.items() if env.get(variable)}


def profile_path(name: str, source: str = "--profile") -> Path:
    """Return the path of a cluster profile, given its name or file name.

    Raises UsageError if the profile does not exist. The message names ``source``, which selected the profile.
    """
    is_file = name.lower().endswith(YAML_SUFFIXES)
    names = (
        [expand_home(name), f"{PROFILES_DIR}/{name}"]
        if is_file
        else [f"{PROFILES_DIR}/{name}{suffix}" for suffix in YAML_SUFFIXES]
    )
    path = next(filter(Path.is_file, map(project_paths.find_file, names)), Path(names[0]))
    if not path.is_file():
        available = ", ".join(file.removesuffix(".yaml") for file in project_paths.list_files(PROFILES_DIR, "*.yaml"))
        raise UsageError(f"{source}: no cluster profile {path}; available profiles: {available}")
    return path


class StringOnlyLoader(yaml.BaseLoader):  # type: ignore[misc]
    """A YAML loader that rejects duplicate keys and reads non-null scalars as strings, so 24:00:00 is not a number.

    ``null``, ``~`` and blank values become None, so that a template can contain unfilled lines. Duplicate keys are
    rejected, because the first value would be lost silently.
    """

    def construct_scalar(self, node: Any) -> Any:
        """Return a scalar as a string, or None if it is an unquoted null or blank value."""
        is_null = node.style is None and node.value in ("", "~", "null", "Null", "NULL")
        return None if is_null else super().construct_scalar(node)

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:
        """Return a mapping as a dict, or raise ConstructorError if it has a duplicate key."""
        names = [key.value for key, _ in node.value]
        if duplicates := [name for name in names if names.count(name) > 1]:
            raise yaml.constructor.ConstructorError(None, None, f"duplicate key {duplicates[0]}", node.start_mark)
        return super().construct_mapping(node, deep)


def read_yaml(path: Path) -> dict[str, Any]:
    """Return the mapping in a run file or profile ({} if empty). Raises UsageError if it is unreadable or invalid."""
    try:
        text = text_files.read(path).replace("\N{NO-BREAK SPACE}", " ")  # Common in text copied from a web page.
        if fence := re.search(r"^\s*(```|~~~)", text, re.MULTILINE):
            raise ValueError(f"remove the Markdown code fences ({fence[1]}) from this file")
        if quote := re.search(r"^[^#\n]*[:,[-] *([\u2018-\u201f][^\n]*)", text, re.MULTILINE):
            raise ValueError(f'use "straight quotes" instead of the curly quotes in {quote[1]}')
        content = yaml.load(text, Loader=StringOnlyLoader)  # noqa: S506
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from error
    except (yaml.YAMLError, ValueError) as error:
        raise UsageError(f"{path} is not valid YAML: {' '.join(str(error).split())}") from error
    if not isinstance(content or {}, dict):
        raise UsageError(f"{path} must contain `key: value` pairs, such as `partition: h100`")
    return content or {}


def merge_layers(*layers: tuple[str, Mapping[str, Any]]) -> Settings:
    """Merge layers into validated settings: later values win, empty ones reset, and flags and variables accumulate.

    Each layer is a ``(source, values)`` pair. None is skipped, as is an empty value for one of `CUMULATIVE_SETTINGS`. A
    layer that sets `python` replaces the earlier `flags` with its own instead of adding to them. Raises UsageError for
    an invalid value.
    """
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for layer, options in layers:
        validated = _validate_layer(layer, options)
        for name, text in options.items():
            if text is None or (text in EMPTY_VALUES and name in CUMULATIVE_SETTINGS):
                continue

            source = source_label(name, layer)
            is_command_flags = name == "flags" and options.get("python")  # A profile's flags are meant for torchtitan.
            if text in EMPTY_VALUES:
                values.pop(name, None)
            elif name in CUMULATIVE_SETTINGS and name in values and not is_command_flags:
                lower, higher = values[name], getattr(validated, name)
                values[name] = lower | higher if isinstance(lower, dict) else lower + higher
                source = f"{sources[name]}, {source}"
            else:
                values[name] = getattr(validated, name)
            sources[name] = source

    settings = Settings(**values)
    settings._sources.update(sources)
    return settings


def _validate_layer(layer: str, options: Mapping[str, Any]) -> Settings:
    """Return one layer's non-empty values as `Settings`, or raise UsageError with one line per invalid value."""
    names = Settings.model_fields.keys()
    try:
        return Settings(
            **{name: text for name, text in options.items() if text not in (None, *EMPTY_VALUES) or name not in names}
        )
    except ValidationError as error:
        raise UsageError("\n".join(_format_validation_error(layer, detail) for detail in error.errors())) from None


def source_label(name: str, layer: str) -> str:
    """Return a setting's source for messages: ``$VARIABLE`` for the environment layer, otherwise the layer's name."""
    return f"${VARIABLES[name]}" if layer == ENVIRONMENT_LAYER else layer


def _format_validation_error(layer: str, error: Mapping[str, Any]) -> str:
    """Format a pydantic error as a line with its source and setting, hinting at typos and omitting possible secrets."""
    name = str(error["loc"][0])
    if error["type"] == "extra_forbidden":
        matches = difflib.get_close_matches(name, Settings.model_fields, n=1)
        hint = f"; did you mean {matches[0]}?" if matches else "; see docs/reference/settings.md for the list"
        return f"{layer}: {name} is not a setting{hint}"

    message = error["msg"].removeprefix("Value error, ").partition(", unable to")[0].replace("'', ", "")
    omit_input = name == "variables" or error["type"] == "value_error"  # Omit the input: it may be a secret.
    return f"{source_label(name, layer)}: {name}: {message}" + ("" if omit_input else f", not {error['input']!r}")
