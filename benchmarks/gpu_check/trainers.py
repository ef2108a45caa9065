"""Check that both trainers train on these GPUs and that a lost replica group rejoins."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.arena import until
from benchmarks.gpu_check.losses import NETWORK, story
from benchmarks.gpu_check.machine import Machine, run

#: What is tried: the name of a trainer, and the settings `trainer` and `overlap`.
WAYS = {
    "torchtitan's own trainer": ("torchtitan", "off"),
    "torchtitan's own trainer with overlap": ("torchtitan", "on"),
    "the built-in trainer": ("kit", "off"),
}
#: Steps after which they are compared.
STEPS = 5


def answers(machine: Machine) -> Iterator[str]:
    model = "94M" if machine.is_shared else machine.model_up_to("1B")
    network = f"--fault_tolerance.process_group={NETWORK[machine.device]}"
    for name, (trainer, overlap) in WAYS.items():
        flags = [*machine.flags(model), network, "--training.steps=100000"]
        with run(machine, flags, pace=0.0, trainer=trainer, overlap=overlap) as training:
            training.full(2, more_steps=STEPS)
            seconds = training.state.groups[0].step_seconds
            (loss,) = [event["loss"] for event in training.told(0, "metrics") if event["step"] == STEPS]
            yield f"- {name}: {seconds:.2f} s per step, and a loss of {loss:.3f} after step {STEPS}"
            if overlap == "on" or trainer == "kit":  # the part `losses` has those of the kit
                continue

            training.rank(1).kill()
            until(lambda: [e for e in training.told(1, "heal") if e["attempt"] > 1], "it heals")
            training.full(2, more_steps=5)
            if training.state.weights.first_mismatch:
                raise RuntimeError("the replica groups have different weights after healing")
            yield f"- a rank was killed: {story(training)}. Both groups have the same weights"
