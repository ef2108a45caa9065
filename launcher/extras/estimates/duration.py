"""Predict a run's gradient transport, and estimate its duration from an earlier run or from typical hardware."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType

from launcher.common.errors import LAUNCHER, KitError
from launcher.common.events.event_types import Event, MetricsEvent, NetworkEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.common.protocol.transport import Transport
from launcher.config.settings import Settings
from launcher.data.batch_advice import STEPS_REMINDER, Batch, BytesPerParameter, best_large_batch, nearest_fitting
from launcher.extras.estimates import step_time
from launcher.extras.estimates.step_time import (
    ETHERNET_NODE_BANDWIDTH,
    INFINIBAND_GPU_BANDWIDTH,
    NetworkModel,
    StepCostModel,
)
from launcher.monitor.formatting import format_count, format_duration
from launcher.node import transport_choice
from launcher.preflight.checks import PreflightResult
from launcher.run.directory import Outputs
from launcher.run.manifest import Manifest
from launcher.run.training_plan import SEMI_SYNC

#: How many of the latest runs are searched for one that trained the same model.
MAX_RUNS_SEARCHED = 20
#: Display names of the torch backends that transfer gradients.
BACKEND_LABELS = {"nccl": "NCCL", "gloo": "TCP"}
TRANSPORT_LABELS = {
    Transport.OVERLAP: "NCCL, during the backward pass",
    Transport.NCCL: "NCCL, without overlap",
    Transport.TCP: "TCP",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ThroughputEstimate:
    """Training throughput per GPU, and the source of the estimate."""

    tokens_per_second: float
    """Tokens per second per GPU."""
    source: str
    networks: Sequence[NetworkModel]
    """Networks that may carry the gradients. There are several if the choice is open, and none without timings."""
    compute_tokens_per_second: float = 0.0
    """Compute-only throughput if ``tokens_per_second`` already includes network time, otherwise 0.

    If the earlier run recorded no network timings, this equals ``tokens_per_second``.
    """


def starting_transport(settings: Settings, training: PreflightResult) -> Transport:
    """Return the transport with which the groups will start, if the nodes have this machine's library versions."""
    is_semi_sync = training.method in SEMI_SYNC
    if training.transport == "gloo" or (training.transport == "auto" and (settings.device == "cpu" or is_semi_sync)):
        return Transport.TCP
    allowed = transport_choice.allowed_transport(transport_choice.library_versions(), Outputs(settings.outputs))
    initial = transport_choice.initial_transport(settings, training, allowed)
    if training.transport == "nccl":  # This setting rules out TCP.
        return Transport.NCCL if is_semi_sync else min(initial, Transport.NCCL)
    return initial


def describe_transport(settings: Settings, training: PreflightResult) -> str:
    """Return a message that names the starting transport, or "" if the run has one group or trains user code."""
    if settings.kind.is_user_code or settings.replicas < 2:
        return ""
    exchanged = "weights" if training.method in SEMI_SYNC else "gradients"
    transport = starting_transport(settings, training)
    text = f"the replica groups will exchange {exchanged} over {TRANSPORT_LABELS[transport]}"
    if transport is Transport.NCCL and exchanged == "gradients" and settings.overlap == "auto":
        text += f" ({_no_overlap_reason(settings, training)})"
    return text


def _no_overlap_reason(settings: Settings, training: PreflightResult) -> str:
    """Return why ``--overlap auto`` selects NCCL without overlap."""
    if settings.container:
        return "the image's NCCL version is unknown"
    if not training.has_only_fsdp:
        return "overlap requires a model that uses only FSDP"
    if Outputs(settings.outputs).gpu_check_result.exists() or transport_choice.LEGACY_GPU_CHECK_RESULT.exists():
        return f"`{LAUNCHER} gpu-check` did not verify overlap for these libraries"
    return "this environment has no NCCL wheel that supports overlap"


def describe_duration(
    settings: Settings, training: PreflightResult, measured_bandwidth: Mapping[str, float] = MappingProxyType({})
) -> Iterator[str]:
    """Yield a message with the estimated training time and then speedup hints, or nothing if it is unknown.

    The estimate is for the `starting_transport`, and requires the number of steps and a measured or typical throughput.

    Args:
        measured_bandwidth: Bytes per second that each rank sends over each backend in `BACKEND_LABELS`, if that was
            just measured.
    """
    steps = (training.steps or 0) - training.initial_step
    gpus = settings.replicas * _gpus_per_group(settings)
    if steps <= 0 or not gpus:
        return
    speed = (None if measured_bandwidth else _measured_throughput(settings, training)) or _estimated_throughput(
        settings, training, measured_bandwidth
    )
    if not speed.tokens_per_second:
        return

    step = _build_step_model(settings, training, speed.compute_tokens_per_second or speed.tokens_per_second)
    if speed.compute_tokens_per_second:
        times = [format_duration(steps * training.tokens_per_step / (speed.tokens_per_second * gpus))]
    else:
        times = []
        for network in speed.networks:
            duration = format_duration(steps * step.seconds(network))
            times.append(f"{duration} over {network.name}" if network.name else duration)
    unit = "rank" if settings.device == "cpu" else "GPU"
    where = f"on each of {gpus} {unit}s" if gpus > 1 else f"on one {unit}"
    yield (
        f"{format_count(steps * training.tokens_per_step)} tokens take about {', or '.join(times)}, with "
        f"{speed.tokens_per_second:,.0f} tokens/s {where} ({speed.source})"
    )
    for network in speed.networks:
        yield from _speedup_hints(settings, training, step, network)


def _backend(transport: Transport) -> str:
    """Return the name of the torch backend that ``transport`` uses."""
    return "gloo" if transport is Transport.TCP else "nccl"


def _overlap_fraction(transport: Transport) -> float:
    """Return the fraction of a micro-batch during which ``transport`` can already send gradients."""
    return 0.0 if transport is Transport.NCCL else step_time.BACKWARD_FRACTION


def _gpus_per_group(settings: Settings) -> int:
    """Return the number of ranks in a replica group, each of which counts as a GPU even in a CPU run."""
    return settings.local_world_size * settings.nodes_per_replica


def _build_step_model(settings: Settings, training: PreflightResult, speed: float) -> StepCostModel:
    """Return the run's step cost model, where ``speed`` is the compute-only tokens per second per GPU."""
    return StepCostModel(
        groups=settings.replicas,
        micro_batches=training.micro_batches,
        total_compute_seconds=training.tokens_per_step / (speed * _gpus_per_group(settings)),
        gradient_bytes=_gradient_bytes(settings, training) / settings.nodes_per_replica,
        sync_every=training.sync_every,
        nodes_per_group=settings.nodes_per_replica,
        ranks_per_node=settings.local_world_size,
    )


def _gradient_bytes(settings: Settings, training: PreflightResult) -> float:
    """Return the size in bytes of one group's gradients, in the data type in which they are sent.

    If the parameter count is unknown, it is taken to be 1. That size cancels out of the transfer time, because the
    bandwidth is then derived from an earlier run's transfer time.
    """
    return BytesPerParameter.of(settings.sums).sent * (training.parameters or 1)


def _speedup_hints(
    settings: Settings, training: PreflightResult, step: StepCostModel, network: NetworkModel
) -> Iterator[str]:
    """Yield a hint with faster configurations if the gradient exchange takes a large part of each step."""
    if step.wait_fraction(network) <= step_time.MAX_WAIT_FRACTION or not step.micro_batches:
        return
    # Suggest the same size as the advice on a lost group does, unless the batch is already that large.
    groups, batch = settings.replicas, Batch.from_plan(training)
    larger = best_large_batch(batch, groups)
    if larger == batch:
        larger = nearest_fitting(batch.resized(2 * batch.micro_batches - 1), groups)[-1]
    hints = [
        f"{step.with_batch(larger.micro_batches).wait_fraction(network):.0%} with {larger.describe_option(groups)}"
    ]
    if factor := step_time.larger_groups_factor(step, network):
        flags = f"--replicas {groups // factor} --nodes-per-replica {settings.nodes_per_replica * factor}"
        hints.append(f"{step.with_larger_groups(factor).wait_fraction(network):.0%} with `{flags}`")
    over = f" over {network.name}" if network.name else ""
    yield (
        f"the gradient exchange takes an estimated {step.wait_fraction(network):.0%} of each step{over}: "
        f"{', or '.join(hints)}. {STEPS_REMINDER}"
    )


# -- Estimates from typical hardware ---------------------------------------------------------------


def _estimated_throughput(
    settings: Settings, training: PreflightResult, rank_bandwidth: Mapping[str, float]
) -> ThroughputEstimate:
    """Return the GPU type's typical throughput with models of the possible networks, using any measured bandwidth.

    ``rank_bandwidth`` maps backends to measured bytes per second per rank. Unless it is empty, it replaces the typical
    networks of a run with several replica groups.
    """
    source = "calculated; the first steps will show the actual speed"
    if settings.replicas == 1:
        return ThroughputEstimate(
            tokens_per_second=training.typical_tokens_per_second,
            source=source,
            networks=[NetworkModel(name="", bandwidth=INFINIBAND_GPU_BANDWIDTH)],
        )

    transport = starting_transport(settings, training)
    ethernet = NetworkModel(
        name="100 Gbit/s Ethernet", bandwidth=ETHERNET_NODE_BANDWIDTH, overlap_fraction=_overlap_fraction(transport)
    )
    infiniband = replace(
        ethernet,
        name="InfiniBand",
        bandwidth=INFINIBAND_GPU_BANDWIDTH * settings.local_world_size,
        allows_multi_node_groups=True,
    )
    networks = [ethernet] if transport is Transport.TCP else [infiniband, ethernet]
    if speed := rank_bandwidth.get(backend := _backend(transport)):
        measured = replace(networks[0], name=BACKEND_LABELS[backend], bandwidth=speed * settings.local_world_size)
        return ThroughputEstimate(
            tokens_per_second=training.typical_tokens_per_second, source=source, networks=[measured]
        )
    return ThroughputEstimate(
        tokens_per_second=training.typical_tokens_per_second,
        source=f"calculated; `{LAUNCHER} doctor --deep` measures yours",
        networks=networks,
    )


# -- Measurements from an earlier run --------------------------------------------------------------


def _measured_throughput(settings: Settings, training: PreflightResult) -> ThroughputEstimate | None:
    """Estimate the throughput from the latest run with the same model and GPU type, or return None.

    Only the last `MAX_RUNS_SEARCHED` runs are searched, and only the events of group 0 are read. Runs that are
    unreadable or recorded no throughput are skipped.
    """
    outputs = Outputs(settings.outputs)
    for run in reversed(outputs.runs()[-MAX_RUNS_SEARCHED:]):
        try:
            manifest = run.manifest()
            events = read_recent_events(run.events(0)) if _has_same_model_and_gpu(manifest, settings, training) else []
        except (KitError, OSError):
            continue
        if speed := _throughput_from_events(events, manifest, settings, training):
            return speed
    return None


def _has_same_model_and_gpu(manifest: Manifest, settings: Settings, training: PreflightResult) -> bool:
    """Return True if an earlier run has the same model section, model and seq_len flags, device and GPU type."""

    def model_flags(flags: tuple[str, ...]) -> list[str]:
        """Return the ``--model.*`` and ``--training.seq_len`` flags, sorted."""
        return sorted(flag for flag in flags if flag.startswith(("--model.", "--training.seq_len")))

    return (
        manifest.settings.get("model") == training.file_values.get("model")
        and model_flags(tuple(manifest.extra_args)) == model_flags(training.flags)
        and manifest.hardware.get("device", "cuda") == settings.device
        and manifest.hardware.get("gpu_type", "") == settings.gpu_type
    )


def _throughput_from_events(
    events: Sequence[Event], manifest: Manifest, settings: Settings, training: PreflightResult
) -> ThroughputEstimate | None:
    """Estimate the new run's throughput from an earlier run's last measurement, or return None if there is none.

    The network is modeled only if the events record its timing. In that case, if the two runs differ in layout or
    overlap, the result is the compute-only throughput. The layout is the number of groups, the tokens per step and the
    ranks per group. A run that used the other backend yields None.
    """
    metrics = next((event for event in reversed(events) if isinstance(event, MetricsEvent)), None)
    network = next((event for event in reversed(events) if isinstance(event, NetworkEvent)), None)
    if metrics is None or not metrics.tokens_per_second:
        return None

    source = f"measured in {manifest.run}"
    busy = metrics.busy_seconds
    transport = starting_transport(settings, training)
    is_same_transport = True
    if network and settings.replicas > 1:
        if network.transport != _backend(transport):
            return None
        is_same_transport = (network.overlap == "taken") == (transport is Transport.OVERLAP)
    old_layout = (metrics.participants, manifest.tokens_per_step, manifest.ranks_per_group)
    new_layout = (settings.replicas, training.tokens_per_step, _gpus_per_group(settings))
    overall = float(metrics.tokens_per_second)
    if not (busy and network and network.exchange and manifest.micro_batches):
        return ThroughputEstimate(
            tokens_per_second=overall, source=source, networks=(), compute_tokens_per_second=overall
        )

    compute_only = manifest.tokens_per_step / manifest.micro_batches / manifest.ranks_per_group / busy
    # The recorded value is the time to send one part, in units of micro-batches. Two groups send two parts.
    sent = _gradient_bytes(settings, training) / manifest.nodes_per_group
    measured_network = NetworkModel(
        name="",
        bandwidth=sent / (2 * network.exchange * busy),
        overlap_fraction=_overlap_fraction(transport),
        allows_multi_node_groups=network.transport == "nccl",
    )
    if old_layout == new_layout and is_same_transport:
        return ThroughputEstimate(
            tokens_per_second=overall,
            source=source,
            networks=[measured_network],
            compute_tokens_per_second=compute_only,
        )
    return ThroughputEstimate(tokens_per_second=compute_only, source=source, networks=[measured_network])
