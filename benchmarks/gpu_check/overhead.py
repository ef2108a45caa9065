"""Measure a step's overhead beyond its micro-batches, with and without overlapping the gradient exchange."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from benchmarks.arena import Training, until
from benchmarks.gpu_check.exchange import note
from benchmarks.gpu_check.losses import NETWORK
from benchmarks.gpu_check.machine import Machine, run
from launcher.common.transport import Transport
from launcher.node.transport_choice import node_fingerprint, verified_transport

#: Part by which two steps may differ that take the same time.
LEAST = 0.01


def answers(machine: Machine) -> Iterator[str]:
    model = "94M" if machine.is_shared else machine.model_up_to("1B")
    network = f"--fault_tolerance.process_group={NETWORK[machine.device]}"
    steps = {}
    for overlap in ("off", "on"):
        with run(
            machine, [*machine.flags(model), network, "--training.steps=100000"], pace=0.0, overlap=overlap
        ) as training:
            training.full(2, more_steps=2)
            seconds = measured(training)
        steps[overlap] = sum(seconds.values())
        rest = ", ".join(f"{part} {1000 * took:.0f}" for part, took in seconds.items() if part != "compute")
        yield f"- `overlap` {overlap}: a step takes {1000 * steps[overlap]:.0f} ms. Overhead (ms): {rest}"
    saved = 1 - steps["on"] / steps["off"]
    yield f"- the setting `overlap` makes a step {abs(saved):.0%} {'shorter' if saved > 0 else 'longer'}"
    if saved < -LEAST and not machine.is_shared and verified_transport(node_fingerprint()) is Transport.OVERLAP:
        yield note(machine, Transport.NCCL)


def measured(training: Training) -> dict[str, float]:
    """Seconds of a step, by part. The first ones that a group tells are of its first steps."""

    def told() -> list[dict[str, Any]]:
        return [event["seconds"] for event in training.told(0, "weights") if "seconds" in event]

    before = len(told())
    until(lambda: len(told()) > before + 1, "the replica groups report their time breakdown")
    return told()[-1]
