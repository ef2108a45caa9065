"""Functions with which a user's script can report to the monitor. Commits and heals are reported automatically.

::

    from launcher.train import telemetry

    telemetry.weights(manager.current_step(), model)      # compared across replica groups
    telemetry.metrics(manager.current_step(), loss=1.5)
    with telemetry.busy("checkpoint"):                    # keeps a slow save from being treated as a hang
        save()

They record nothing if the script was not started by the launcher.
"""

from __future__ import annotations

import time
from contextlib import AbstractContextManager

import torch

from launcher.common.events.event_types import Event, MetricsEvent, WeightsEvent
from launcher.train.gradients.weight_hash import weight_hash
from launcher.train.runtime.recorder import recorder


def weights(step: int, *models: torch.nn.Module) -> None:
    """Record a hash of this rank's parameters, so that they can be compared across replica groups.

    Call this at a point where the parameters must be equal in all groups. It waits for the device. Buffers are not
    hashed. ``step`` must be the manager's step, which is the same in every group.
    """
    parameters = [weight for model in models for weight in model.parameters()]
    recorder().record(WeightsEvent(step=step, hash=weight_hash(parameters)))


def metrics(step: int, **values: float) -> None:
    """Record ``values`` as a ``metrics`` event if this is the group's rank 0, and otherwise do nothing.

    The monitor shows ``loss`` and ``tokens_per_second``. Values named ``t``, ``kind``, ``replica``, ``rank``,
    ``attempt`` or ``host`` are silently dropped, because every event has those fields.
    """
    reserved = ("t", "kind", "replica", "rank", "attempt", "host")  # Fields that every event has.
    fields = {name: value for name, value in values.items() if name not in reserved}
    if recorder().rank == 0:
        recorder().record(Event(t=time.time(), kind=MetricsEvent.KIND, fields={"step": step, **fields}))


def busy(what: str) -> AbstractContextManager[None]:
    """Return a context manager that records long work between steps, suspending hang detection for up to 30 minutes.

    Use it for work that can exceed eight seconds, such as validation or a save. Otherwise the guardian, which detects
    hangs, may see the other groups waiting for this one and restart it.
    """
    return recorder().busy(what)
