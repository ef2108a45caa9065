"""The real training loops and torchft's LocalSGD and DiLoCo, with a simulated step in place of the model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torchft.local_sgd import DiLoCo, LocalSGD

from launcher.train.extras.semi_sync import SemiSyncTrainer
from launcher.train.loop import Outcome, StepResult, Trainer
from launcher.train.quorum.step_messages import StepRequests

if TYPE_CHECKING:
    from tests.simulation.protocol.group_model import Group


class Method(NamedTuple):
    name: str
    interval: int = 1
    """Steps between syncs."""
    fragments: int = 0
    delay: int = 0


HSDP = Method("hsdp")
SEMI_SYNC_METHODS = [Method("LocalSGD", 3), Method("DiLoCo", 3, 1), Method("streaming DiLoCo", 3, 2, 1)]


class Unused(dict[str, Any]):
    """Stands for the parts of a trainer that the protocol does not depend on. Every result is empty and false."""

    def __getattr__(self, name: str) -> Any:
        return self

    def __call__(self, *args: object, **kwargs: object) -> Any:
        return self


UNUSED: Any = Unused()


class SimulatedTrainer(Trainer):
    """Runs `Trainer.run`, including its decisions to save, leave and finish."""

    def __init__(self, config: Any, recorder: Any, group: Any, settings: Any) -> None:
        self._config, self._recorder, self._num_groups = config, recorder, settings.num_groups
        self._group: Group = group
        self._model, self._saves, self._membership = group, group.saves, group.membership
        self._network, self._pending_hash = group, None
        self._membership.join(0 if self._membership.needs_state else self._saves.load())

    def __getattr__(self, name: str) -> Any:
        return UNUSED

    def _train_step(self, step: int) -> StepResult:
        return StepResult(Outcome.UPDATE if self._group.train_step(step) else Outcome.RETRY, UNUSED)

    def _record_commit(self, step: int, result: StepResult, rate: float) -> None: ...

    def _stop_if_read_failed(self) -> None: ...

    def _start_weight_hash(self) -> None: ...


class SimulatedSemiSyncTrainer(SemiSyncTrainer, SimulatedTrainer):
    """Adds a random number to the weights in each local step, and asserts the invariants of `semi_sync`."""

    _previous_sync = 0

    def _train_step(self, step: int) -> StepResult:
        group, history = self._group, self._group.history
        syncs = step // history.method.interval
        assert self._membership.synced_step >= syncs * history.method.interval, "a group trains past a failed sync"
        assert group.manager.step == syncs + 1, "the sync count does not follow from the step"
        assert syncs >= self._previous_sync, "a group has healed backward"
        self._previous_sync = syncs
        history.on_step_start(group, step)

        group.compute(history.step_seconds * history.rng.uniform(0.98, 1.02))
        group.weights += history.rng.random()
        self._manager.load_state_dict({"step": step + 1})
        self._membership.on_step_committed(StepRequests(leave=group.stop_request.is_set))
        return StepResult(Outcome.UPDATE, UNUSED)

    def _finish_sync(self, step: int) -> bool:
        history, weights = self._group.history, self._group.weights.tolist()
        self._group.is_syncing_early = step // history.method.interval < self._group.manager.step
        history.seen["early sync"] += self._group.is_syncing_early
        is_committed = super()._finish_sync(step)
        self._group.is_syncing_early = False
        assert is_committed or self._group.weights.tolist() == weights, "a failed sync discards the local weights"
        history.seen["failed sync"] += not is_committed
        return is_committed


def build_module(weights: torch.Tensor) -> torch.nn.ModuleList:
    """Return a module with one fragment for each element of ``weights``, whose memory it shares."""
    return torch.nn.ModuleList(torch.nn.ParameterList([weight]) for weight in weights.split(1))


def build_semi_sync(config: object, manager: Any, group: Group) -> LocalSGD | DiLoCo:
    method = group.history.method
    if not method.fragments:
        return LocalSGD(manager, group.module, UNUSED, method.interval)
    outer = [torch.optim.SGD(fragment.parameters(), lr=0.7) for fragment in group.module]
    period = method.interval * method.fragments
    return DiLoCo(manager, list(group.module), UNUSED, outer, period, fragment_sync_delay=method.delay)
