"""How long a run will take: by what an earlier one has measured, or by the usual speed of its GPUs and of their
networks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType

from launcher.common.errors import LAUNCHER, KitError
from launcher.common.events import Event
from launcher.common.launcher_log import read_recent_events
from launcher.common.transport import Transport
from launcher.jobs import step_time
from launcher.jobs.step_time import NetworkModel, StepCostModel
from launcher.monitor.display.formatting import format_count, format_duration
from launcher.node import transport_choice
from launcher.preflight.checks import PreflightResult
from launcher.run import Manifest, Outputs
from launcher.settings import Settings

#: Newest runs among which one of the same model is looked for.
MAX_RUNS_SEARCHED = 20
#: Bytes of a parameter's gradient when it is sent, by ``--sums``. float8 has a scale for each 32 numbers.
GRADIENT_BYTES_PER_PARAMETER = {"bfloat16": 2.0, "float8": 33 / 32}
#: Bytes a second of each GPU with InfiniBand, which are 80 % of what the cards can do, and of a node with Ethernet.
#: There, the processors are the limit (docs/network.md, "How the speed is calculated"): TCP keeps one busy for each of
#: 8 ranks, and one sent 0.9 GB/s while it received as much (`python benchmarks/exchange.py --megabits 0 --groups 2`).
INFINIBAND_GPU_BANDWIDTH, ETHERNET_NODE_BANDWIDTH = 40e9, 7e9
#: What carries the gradients, by the name that torch gives it.
BACKEND_LABELS = {"nccl": "NCCL", "gloo": "TCP"}


@dataclass(frozen=True, slots=True, kw_only=True)
class ThroughputEstimate:
    """How fast GPUs train, and how that is known."""

    tokens_per_second: float
    """From which each GPU learns in a second."""
    source: str
    networks: Sequence[NetworkModel]
    """Which of them carries the gradients is not known if there are several."""
    compute_tokens_per_second: float = 0.0
    """Tokens a second while a GPU computes, if ``tokens`` counts the network already. 0: it does not."""


def describe_duration(
    settings: Settings, training: PreflightResult, measured_bandwidth: Mapping[str, float] = MappingProxyType({})
) -> Iterator[str]:
    """Say how long it takes to train to the last step, and what would make it faster. Nothing, if neither steps nor a
    speed are known. ``sends``: bytes a second that each rank sends over each of `BACKEND_LABELS`, if just measured."""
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
        times = [
            f"{format_duration(steps * step.seconds(one))}{one.name and f' over {one.name}'}" for one in speed.networks
        ]
    what = "rank" if settings.device == "cpu" else "GPU"
    where = f"on each of {gpus} {what}s" if gpus > 1 else f"on one {what}"
    yield (
        f"{format_count(steps * training.tokens_per_step)} tokens take about {', or '.join(times)}, with {speed.tokens_per_second:,.0f} "
        f"tokens/s {where} ({speed.source})"
    )
    for network in speed.networks:
        yield from _speedup_hints(settings, training, step, network)


def _gpus_per_group(settings: Settings) -> int:
    return settings.local_world_size * settings.nodes_per_replica


def _build_step_model(settings: Settings, training: PreflightResult, speed: float) -> StepCostModel:
    return StepCostModel(
        groups=settings.replicas,
        micro_batches=training.micro_batches,
        total_compute_seconds=training.tokens_per_step / (speed * _gpus_per_group(settings)),
        gradient_bytes=_gradient_bytes(settings, training) / settings.nodes_per_replica,
        sync_every=training.sync_every,
    )


def _gradient_bytes(settings: Settings, training: PreflightResult) -> float:
    """Bytes that one group sends for all gradients. Where nobody knows the model, an earlier run has measured how long
    they take."""
    return GRADIENT_BYTES_PER_PARAMETER.get(settings.sums, 4.0) * (training.parameters or 1)


def _speedup_hints(
    settings: Settings, training: PreflightResult, step: StepCostModel, network: NetworkModel
) -> Iterator[str]:
    """What helps if the exchange of gradients takes a large part of each step."""
    helps = []
    for remedy in step_time.speedup_options(step, network):
        factor = remedy.factor
        if remedy.merges_groups:
            how = f"--replicas {settings.replicas // factor} --nodes-per-replica {settings.nodes_per_replica * factor}"
        else:
            how = f"-- --training.global_batch_size={training.samples_per_step * factor}"
        helps.append(f"{remedy.wait_fraction:.0%} with `{how}`")
    if helps:
        over = f" over {network.name}" if network.name else ""
        if network.potential_overlap:
            early = step.wait_fraction(replace(network, overlap_fraction=network.potential_overlap))
            over += f" ({early:.0%} during the backward pass, if `make gpu-check` shows that this works)"
        yield f"the exchange of gradients is {step.wait_fraction(network):.0%} of each step{over}: {', or '.join(helps)}"


# -- what nobody has measured ----------------------------------------------------------------------


def _estimated_throughput(
    settings: Settings, training: PreflightResult, sends: Mapping[str, float]
) -> ThroughputEstimate:
    """The usual speed of such GPUs, with each network that they have, or may have."""
    source = "calculated; the first steps will tell"
    if settings.replicas == 1:
        return ThroughputEstimate(
            tokens_per_second=training.typical_tokens_per_second,
            source=source,
            networks=[NetworkModel(name="", bandwidth=INFINIBAND_GPU_BANDWIDTH)],
        )

    is_early = (
        transport_choice.initial_transport(
            settings, training, transport_choice.verified_transport(transport_choice.library_versions())
        )
        is Transport.OVERLAP
    )
    infiniband = NetworkModel(
        name="InfiniBand",
        bandwidth=INFINIBAND_GPU_BANDWIDTH * settings.local_world_size,
        overlap_fraction=step_time.BACKWARD_FRACTION if is_early else 0.0,
        potential_overlap=step_time.BACKWARD_FRACTION
        if settings.overlap == "auto" and training.has_only_fsdp and not is_early
        else 0.0,
        allows_multi_node_groups=True,
    )
    ethernet = NetworkModel(
        name="100 Gbit/s Ethernet", bandwidth=ETHERNET_NODE_BANDWIDTH, overlap_fraction=step_time.BACKWARD_FRACTION
    )
    known = {"nccl": infiniband, "gloo": ethernet}
    if sends:
        measured = {name: speed * settings.local_world_size for name, speed in sends.items()}
        networks = [
            replace(known[name], name=BACKEND_LABELS[name], bandwidth=speed) for name, speed in measured.items()
        ]
        return ThroughputEstimate(
            tokens_per_second=training.typical_tokens_per_second, source=source, networks=networks
        )
    networks = [known[training.transport]] if training.transport in known else [*known.values()]
    return ThroughputEstimate(
        tokens_per_second=training.typical_tokens_per_second,
        source=f"calculated; `{LAUNCHER} doctor --deep` measures yours",
        networks=networks,
    )


# -- what an earlier run has measured --------------------------------------------------------------


def _measured_throughput(settings: Settings, training: PreflightResult) -> ThroughputEstimate | None:
    """Speed of the newest run with this model."""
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
    def model(flags: tuple[str, ...]) -> list[str]:
        return sorted(flag for flag in flags if flag.startswith(("--model.", "--training.seq_len")))

    return (
        manifest.settings.get("model") == training.file_values.get("model")
        and model(tuple(manifest.extra_args)) == model(training.flags)
        and manifest.hardware.get("device", "cuda") == settings.device
        and manifest.hardware.get("gpu_type", "") == settings.gpu_type
    )


def _throughput_from_events(
    events: Sequence[Event], manifest: Manifest, settings: Settings, training: PreflightResult
) -> ThroughputEstimate | None:
    newest = {event.kind: event for event in events}
    metrics, network = newest.get("metrics"), newest.get("network")
    if metrics is None or not metrics.get("tokens_per_second"):
        return None

    source = f"measured in {manifest.run}"
    busy = metrics.get("busy_seconds")
    had = (metrics.get("participants"), manifest.tokens_per_step, manifest.ranks_per_group)
    has = (settings.replicas, training.tokens_per_step, _gpus_per_group(settings))
    whole = float(metrics.get("tokens_per_second"))
    if not (busy and network and network.get("exchange") and manifest.micro_batches):
        return ThroughputEstimate(tokens_per_second=whole, source=source, networks=(), compute_tokens_per_second=whole)

    computing = manifest.tokens_per_step / manifest.micro_batches / manifest.ranks_per_group / busy
    # The run has measured the time to send one part, in micro-batches. Two groups send two.
    sent = _gradient_bytes(settings, training) / manifest.nodes_per_group
    carried = NetworkModel(
        name="",
        bandwidth=sent / (2 * network.get("exchange") * busy),
        overlap_fraction=step_time.BACKWARD_FRACTION if network.get("transport") == "gloo" else 0.0,
        allows_multi_node_groups=network.get("transport") == "nccl",
    )
    if had == has:
        return ThroughputEstimate(
            tokens_per_second=whole, source=source, networks=[carried], compute_tokens_per_second=computing
        )
    return ThroughputEstimate(tokens_per_second=computing, source=source, networks=[carried])
