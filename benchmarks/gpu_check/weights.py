"""Check that a run with a killed rank ends with the same weights as a failure-free run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.arena import Training, until
from benchmarks.gpu_check.gradients import DETERMINISTIC, ORDERED
from benchmarks.gpu_check.machine import Machine, run

#: Steps of both runs. On GPUs, the lost replica group comes back before the last one.
STEPS, FEW_STEPS = 100, 30


def answers(machine: Machine) -> Iterator[str]:
    if machine.is_small:
        yield compared(machine, ())[1]
        return

    is_same, verdict = compared(machine, [DETERMINISTIC])
    yield verdict
    if not is_same and machine.ranks > 2:  # NCCL may add in another order on other GPUs
        yield compared(machine, [DETERMINISTIC, ORDERED])[1]


def compared(machine: Machine, how: Sequence[str]) -> tuple[bool, str]:
    """Whether both runs end with the same weights, and that in words. ``how``: flags of torchtitan."""
    steps = FEW_STEPS if machine.is_small else STEPS
    flags = [*machine.flags("94M"), f"--training.steps={steps}", *how]

    with run(machine, flags) as undisturbed:
        expected = fingerprint(undisturbed)
    with run(machine, flags) as disturbed:
        disturbed.full(2, more_steps=3)
        disturbed.rank(1).kill()
        found = fingerprint(disturbed)
        heals = [event for event in disturbed.told(1, "heal") if event["attempt"] > 1]

    is_same = expected == found
    back = f"the lost group rejoined at step {heals[0]['step']}" if heals else "the lost group did not rejoin in time"
    return is_same, (
        f"- {' '.join(how) or 'no flags'}: {'IDENTICAL' if is_same else 'DIFFERENT'} weights after {steps} steps with "
        f"a killed rank ({found}) and without ({expected}); {back}"
    )


def fingerprint(training: Training) -> str:
    """Of the last weights."""
    until(lambda: training.state.finished, "the run finishes")
    newest = training.state.weights.latest_fingerprint()
    return newest[0] if newest else "none"
