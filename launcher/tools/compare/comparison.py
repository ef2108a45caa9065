"""Derive the settings of the three systems from the user's, so that they train the same model and batch."""

from __future__ import annotations

import math
import shlex
from dataclasses import dataclass, fields

from launcher.common.errors import LAUNCHER, UsageError
from launcher.common.network import advertised_host
from launcher.common.secret_values import SecretHider
from launcher.config import titan_config
from launcher.config.config_type import JobConfig
from launcher.config.extra_fields import ExtraJobConfig
from launcher.config.settings import Settings
from launcher.data.batches import MODEL_PARALLEL_DEGREES
from launcher.lighthouse.relay import public_address
from launcher.run.directory import Outputs

NODES = 2
#: How often each system logs its speed. The first third of these intervals is the warm-up.
LOGGED_INTERVALS = 6
#: The settings that apply. The others, such as `storage` or `up_to`, belong to the user's real runs.
KEPT_SETTINGS = {
    *("config", "run", "overlap", "gpus_per_node", "gpu_type", "device", "ranks_per_node"),
    *("partition", "account", "qos", "sbatch_flags", "environment", "modules", "variables", "outputs"),
    *("interface", "trust_local_users", "lighthouse_host", "lighthouse_port"),
}
#: The kit's groups otherwise leave ten minutes before the time limit.
TIME_LIMIT_NOTICE_SECONDS = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """What the systems have in common."""

    settings: Settings
    """The settings of the kit's run."""
    lighthouse_host: str
    transport: str
    steps: int
    queue_seconds: float
    run_seconds: float
    description: str

    @property
    def warm_up_steps(self) -> int:
        return self.steps // 3

    @property
    def outputs(self) -> Outputs:
        return Outputs(self.settings.outputs)

    def with_flags(self, *flags: str) -> Settings:
        return self.settings.model_copy(update={"flags": [*self.settings.flags, *flags]})


def plan_comparison(given: Settings, *, steps: int, micro_batches: int, minutes: int, wait: float) -> Comparison:
    """Return the comparison, or raise UsageError if one of the systems cannot train with the ``given`` settings."""
    if given.kind.is_user_code or given.container:
        raise UsageError(f"`{LAUNCHER} compare` supports no script, command or container: remove that setting")
    config = titan_config.parse_job_config(given.config, given.flags)
    _require_stock_fields(given)
    samples = NODES * _count_shards(given, config) * config.training.local_batch_size * micro_batches

    log_interval = math.ceil(steps / LOGGED_INTERVALS)
    steps = log_interval * LOGGED_INTERVALS
    transport = "nccl" if given.device == "cuda" else "gloo"
    flags = [
        *given.flags,
        f"--training.steps={steps}",
        f"--lr_scheduler.warmup_steps={log_interval}",
        f"--training.global_batch_size={samples}",
        "--parallelism.data_parallel_replicate_degree=1",
        f"--fault_tolerance.process_group={transport}",
        f"--metrics.log_freq={log_interval}",
        "--metrics.disable_color_printing",
        "--metrics.no_enable_wandb",
        "--checkpoint.no_enable",
        "--validation.no_enable",
    ]
    settings = Settings(
        **given.model_dump(include=KEPT_SETTINGS, exclude_unset=True),
        flags=flags,
        name="compare",
        replicas=NODES,
        min_replicas=NODES,
        time_limit=str(minutes),
        notice=TIME_LIMIT_NOTICE_SECONDS,
    )
    arguments = shlex.join([given.config.name, *SecretHider().words(given.flags)])
    return Comparison(
        settings=settings,
        lighthouse_host=_choose_lighthouse_host(given),
        transport=transport,
        steps=steps,
        queue_seconds=wait,
        run_seconds=60.0 * minutes,
        description=(
            f"`{arguments}` on {NODES} nodes with {given.local_world_size} ranks each, and {samples} samples of "
            f"{config.training.seq_len:,} tokens per step"
        ),
    )


def _choose_lighthouse_host(given: Settings) -> str:
    host = given.lighthouse_host or advertised_host()
    if public := public_address(host):
        raise UsageError(
            f"stock torchft's lighthouse admits anyone, and would listen at {public}, a public address: set a private "
            "address of this machine with --lighthouse-host"
        )
    return host


def _count_shards(given: Settings, config: JobConfig) -> int:
    """Return the number of data parallel ranks on each node."""
    model_ranks: int = math.prod(getattr(config.parallelism, name) for name in MODEL_PARALLEL_DEGREES)
    shards = given.local_world_size // model_ranks
    if shards < 2:
        raise UsageError(
            "stock torchft exchanges gradients only through FSDP, which needs two data parallel ranks on each node: "
            "increase --gpus-per-node or --ranks-per-node, or use less model parallelism"
        )
    return shards


def _require_stock_fields(given: Settings) -> None:
    """Reject the fields that the kit adds to torchtitan's, because the stock systems would fail on them."""
    file = titan_config.load_toml(given.config)
    flags = [flag.replace("-", "_") for flag in given.flags]
    extra = ExtraJobConfig()
    for section in fields(extra):
        for field in fields(getattr(extra, section.name)):
            name = f"{section.name}.{field.name}"
            if field.name in file.get(section.name, {}) or any(flag.startswith(f"__{name}") for flag in flags):
                raise UsageError(
                    f"stock torchtitan has no {name}: remove it, or compare configs/llama3.1-8b.toml with "
                    "torchtitan's own flags, such as --compile.enable --activation_checkpoint.mode=none"
                )
