"""One start of the ranks of a replica group: their command line and their environment.

The flags are those of torchtitan 0.2.2 (``--section.key``).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from launcher.common.events import node_events_path
from launcher.common.network import gloo_interface_override, gloo_interfaces
from launcher.common.plan import SEMI_SYNC
from launcher.lighthouse import LighthouseDir
from launcher.node import image, transport_choice
from launcher.node.task_context import TaskContext
from launcher.settings import Settings
from launcher.wandb_run import TIMEOUT_ENV, is_enabled, is_offline, run_id, run_identity_env, settings_in_files

#: Modules that a rank runs: the trainer, or a script of the user's own.
TRAINER_MODULE, SCRIPT_MODULE = "launcher.train.trainer", "launcher.train.script"
#: Variables of torchft, where nobody sets them.
TORCHFT_ENV_DEFAULTS = {
    "TORCHFT_MANAGER_PORT": "0",
    "TORCHFT_TIMEOUT_SEC": "120",
    "TORCHFT_CONNECT_TIMEOUT_SEC": "10",
    "RUST_LOG": "warn",
    "RUST_BACKTRACE": "1",
    # torch would end this process eight minutes after an error of NCCL in another replica group.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # It would write a dump of what NCCL has done when a group is lost, and hold up the others for half a minute. Since
    # torch 2.15 the second name counts.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_FR_DUMP_ON_TIMEOUT": "0",
}
#: What the libraries of a GPU read, for every training. A value that the user has set always wins.
GPU_ENV_DEFAULTS = {
    # The free memory of a GPU may otherwise fall into pieces that are too small.
    "PYTORCH_ALLOC_CONF": "expandable_segments:True",
    # From torch 2.15 on, NCCL may otherwise be used by new code of torch. That takes memory for groups that nobody
    # uses, and has a Flight Recorder of its own: `launcher/recovery/hangs/rank_stacks.py` could not say which rank
    # hangs.
    "TORCH_DIST_USE_NCCL2": "0",
}
#: Older names of variables: torch reads them only if the new one is not set.
LEGACY_ENV_NAMES = {"PYTORCH_ALLOC_CONF": ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")}
#: What ``debug.deterministic`` needs, so that each GPU computes the same result each time.
DETERMINISTIC_ENV = {
    # cuBLAS may otherwise use its memory for several streams in any order.
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    # NCCL may otherwise add in another order on another node.
    "NCCL_ALGO": "Ring",
    "NCCL_PROTO": "Simple",
    # Compiled models may otherwise choose between kernels by their speed.
    "TORCHINDUCTOR_DETERMINISTIC": "1",
}
#: What nobody may set otherwise: `launcher.train.exchange.nccl` makes groups without a watchdog.
NO_WATCHDOG_ENV = {
    # It sets this while it makes one.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # Without this, torch would read freed memory when it tells which operations such a group has made.
    "TORCH_NCCL_CUDA_EVENT_CACHE": "1",
}
#: Time limit of torchft if the groups sum all weights over a slow network. That may take minutes longer for one rank of
#: a group than for another, and the faster one waits for it when they commit.
SEMI_SYNC_ENV_DEFAULTS = {"TORCHFT_TIMEOUT_SEC": "600"}
#: Seconds for which a replica group waits for a quorum. If the login node is lost in the evening, somebody starts the
#: lighthouse again in the morning. A group that gives up before that loses what it has learnt since the newest
#: checkpoint.
QUORUM_TIMEOUT_SECONDS = 12 * 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchSpec:
    """One start of the ranks, as one node sees it."""

    entry: str
    """Module that every rank runs."""
    flags: Sequence[str]
    env: Mapping[str, str]
    folder: str
    """For the output of the ranks."""
    ranks: int
    """On each node."""
    resume_flags: Sequence[str] = ()
    """Further flags of a command of the user's own, with which it goes on from a checkpoint."""
    master: str
    """``host:port`` on the first node, where all ranks meet."""
    nodes: Sequence[str]
    """Names of all nodes; this one is ``nodes[node]``."""
    node: int = 0
    """Number of this node."""
    python: str = ""
    """Interpreter of the user's own environment; empty: the ranks have that of the launcher."""
    image: Sequence[str] = ()
    """Flags with which srun runs the ranks in an image; empty: they run on the nodes themselves."""
    part: Sequence[str] = (sys.executable, *(["-P"] if sys.flags.safe_path else []), "-m", "launcher.task")
    """Command that srun starts on a node. ``part`` follows."""

    @property
    def first_rank(self) -> int:
        """Number of the first rank on this node."""
        return self.node * self.ranks

    @property
    def name(self) -> str:
        """Name of this node, where there are several."""
        return self.nodes[self.node] if len(self.nodes) > 1 else ""

    def for_node(self, node: int) -> LaunchSpec:
        """The start of the ranks on another node of this group. Each node writes its own events file, because
        a network file system loses lines if two nodes append to one file."""
        events = node_events_path(Path(self.env.get("TFT_EVENTS", "")), node)
        return replace(self, node=node, env={**self.env, "TFT_EVENTS": str(events)})

    def rank_environment(self, local: int) -> dict[str, str]:
        """Of the rank number ``local`` of this node; as torchrun sets it."""
        rank = str(self.first_rank + local)
        all_ranks = str(len(self.nodes) * self.ranks)
        host, _, port = self.master.rpartition(":")
        of_rank = {
            "RANK": rank,
            "LOCAL_RANK": str(local),
            "GROUP_RANK": str(self.node),
            "WORLD_SIZE": all_ranks,
            "LOCAL_WORLD_SIZE": str(self.ranks),
            "GROUP_WORLD_SIZE": str(len(self.nodes)),
            "MASTER_ADDR": host,
            "MASTER_PORT": port,
            "ROLE_NAME": "default",
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": all_ranks,
        }

        # Lightning and others know by these that they need not start ranks themselves.
        names = [self.env[name] for name in ("JOB_ID", "REPLICA_GROUP_ID") if name in self.env]
        restarts = int(self.env.get("TFT_ATTEMPT", "1")) - 1
        torchelastic = {
            "TORCHELASTIC_RUN_ID": "-".join(names),
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
            "TORCHELASTIC_MAX_RESTARTS": self.env.get("TFT_RESTARTS", "0"),
            "TORCHELASTIC_USE_AGENT_STORE": "True",  # `launcher/train/rank.py` serves one
            "TORCHELASTIC_ERROR_FILE": str(Path(self.folder, f"{rank}.error.json")),
        }
        return {**self.env, **of_rank, **torchelastic, "TFT_RANKS": self.folder}


def build_launch_spec(
    place: TaskContext, attempt: int, env: Mapping[str, str], lighthouse: str, master: str
) -> LaunchSpec:
    """A start of a replica group."""
    start = LaunchSpec(
        entry=SCRIPT_MODULE if place.manifest.kind.is_user_code else TRAINER_MODULE,
        flags=_entry_flags(place, env),
        env=_group_environment(place, attempt, env) | ({"TORCHFT_LIGHTHOUSE": lighthouse} if lighthouse else {}),
        folder=str(place.run.rank_log_dir(place.replica, attempt)),
        ranks=min(place.manifest.ranks_per_node, place.settings.requested_gpus or sys.maxsize)
        if place.settings.command
        else place.manifest.ranks_per_node,
        master=master,
        nodes=place.nodes,
        python=place.settings.python,
    )
    if place.run.is_local or not image.uses_pyxis(place.settings.container):
        return start

    # What this kit sets wins over what the image sets.
    ours = [name for name, value in start.env.items() if env.get(name) != value]
    flags = image.pyxis_flags(place.settings, start.env, ours)
    return replace(start, image=flags, part=image.module_argv(place.settings, "launcher.task"))


def _entry_flags(place: TaskContext, env: Mapping[str, str]) -> list[str]:
    """What the module gets that every rank runs."""
    manifest = place.manifest
    if manifest.kind.is_user_code:
        return [manifest.script, *manifest.script_args]
    return trainer_flags(
        place.run.config,
        place.run.path,
        *wandb_flags(env, manifest.settings),
        *manifest.extra_args,  # the user's own win
        "--fault_tolerance.enable",  # but for these
        f"--fault_tolerance.replica_id={place.replica}",
        f"--fault_tolerance.group_size={manifest.group_size}",
    )


def trainer_flags(config: Path | str, folder: Path, *more: str) -> list[str]:
    return [f"--job.config_file={config}", f"--job.dump_folder={folder}", *more]


def wandb_flags(env: Mapping[str, str], file: Mapping[str, Any]) -> list[str]:
    """W&B is on if there is a key in the environment, unless the config file or later flags say otherwise."""
    said = "enable_wandb" in file.get("metrics", {})
    return ["--metrics.enable_wandb"] if is_enabled(env) and not said else []


def common_environment(base: Mapping[str, str], settings: Settings, *, deterministic: bool = False) -> dict[str, str]:
    """What every rank gets, fault-tolerant or not. ``deterministic``: the configuration says so."""
    env = {**TIMEOUT_ENV, "OMP_NUM_THREADS": "1", **base}  # as torchrun does for several ranks
    if settings.device == "cuda":
        env |= gpu_env_defaults(base, deterministic=deterministic)

    if settings.interface:
        env.setdefault("NCCL_SOCKET_IFNAME", settings.interface)
    if pattern := env.get("GLOO_SOCKET_IFNAME") or settings.interface:
        env["GLOO_SOCKET_IFNAME"] = gloo_interfaces(pattern)
    elif name := gloo_interface_override(base.get("SLURM_SUBMIT_HOST", "")):
        env["GLOO_SOCKET_IFNAME"] = name

    return env | {
        **settings.rank_env(),
        "TFT_DEVICE": settings.device,
        "TFT_INTERFACES": settings.interfaces,
        "PYTHONUNBUFFERED": "1",
        "http_proxy": "",  # torchft heals scripts over HTTP, from another node and not through a proxy
    }


def gpu_env_defaults(base: Mapping[str, str], *, deterministic: bool) -> dict[str, str]:
    """Variables that ``base`` does not set, neither by this name nor by an older one."""
    wanted = GPU_ENV_DEFAULTS | (DETERMINISTIC_ENV if deterministic else {})
    return {
        name: value for name, value in wanted.items() if not any(map(base.get, (name, *LEGACY_ENV_NAMES.get(name, ()))))
    }


def _group_environment(place: TaskContext, attempt: int, base: Mapping[str, str]) -> dict[str, str]:
    """Environment of a replica group's ranks. What ``base`` sets by hand stays."""
    run = place.run
    manifest = place.manifest
    is_semi_sync = manifest.method in SEMI_SYNC
    torchft = {
        **TORCHFT_ENV_DEFAULTS,
        **(SEMI_SYNC_ENV_DEFAULTS if is_semi_sync else {}),
        "TORCHFT_QUORUM_TIMEOUT_SEC": str(QUORUM_TIMEOUT_SECONDS),
        "TORCHFT_QUORUM_RETRIES": str(2 * QUORUM_TIMEOUT_SECONDS),  # twice a second
    }

    # One W&B run for each group, continued after a requeue. On the disk, none can be continued.
    wandb = {
        "WANDB_RUN_GROUP": manifest.run,
        "WANDB_RUN_ID": run_id(manifest, place.replica) + (f"-{attempt}" if is_offline(base) else ""),
        "WANDB_NAME": f"{manifest.run} replica {place.replica}",
        "WANDB_RESUME": "allow",
        "WANDB_JOB_TYPE": "replica",
        "WANDB_DIR": str(run.path),
        **settings_in_files(base),
    }
    usual = torchft | wandb
    # The dashboard selects a run by its tag, so the tag is added to the user's.
    tags = dict.fromkeys([*(base.get("WANDB_TAGS", "").strip() or "torchft").split(","), manifest.run])
    is_on_gpus = place.settings.device == "cuda" and not manifest.kind.is_user_code
    return {
        **common_environment(base, place.settings, deterministic=manifest.deterministic),
        **{name: value for name, value in usual.items() if not base.get(name)},
        **run_identity_env(base, "replica", place.replica),
        "WANDB_TAGS": ",".join(filter(None, tags)),
        **NO_WATCHDOG_ENV,
        **(transport_choice.transport_environment(run, place.replica, place.settings, manifest) if is_on_gpus else {}),
        **{name: base[name] for name in NO_WATCHDOG_ENV if manifest.kind.is_user_code and base.get(name)},
        "REPLICA_GROUP_ID": str(place.replica),
        "NUM_REPLICA_GROUPS": str(manifest.group_size),
        "JOB_ID": manifest.run,
        "TFT_STORAGE": manifest.storage,  # then the ranks remove no checkpoint
        "TFT_TRAINER": manifest.trainer,
        "TFT_ATTEMPT": str(attempt),
        "TFT_EVENTS": str(run.events(place.replica)),
        "TFT_SECRET": str(LighthouseDir.for_run(run, manifest).secret_path) if manifest.has_secret else "",
        "TFT_FINISHED": str(run.finished),
        "TFT_ENDING": str(run.cancel_marker),
    }
