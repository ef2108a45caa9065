"""LocalSGD and DiLoCo, in which replica groups train independently and synchronize every few steps.

Between syncs, each group trains like a standalone job on its share of each step. After a sync, all groups have the
same global weights, so that is when they validate and the first group saves a checkpoint. Unlike with per-step
gradient sums, the result depends on which groups took part.

The averaging and the outer optimizer come from torchft 2026.10.26, but this module schedules the syncs, by step number.
With torchft's schedule, a late group would train alone for a full period and then discard that work when it heals at
its first sync. Here a group joins the quorum before its first step.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torchft.local_sgd import DiLoCo, LocalSGD

from launcher.common.events.event_types import ProgressEvent, WeightsEvent
from launcher.common.protocol.exit_causes import Cause
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.torchft_adapter import outer_optimizer, perform_sync, read_sync_schedule
from launcher.config.config_type import JobConfig
from launcher.train.gradients.shards import local_shard
from launcher.train.gradients.weight_hash import weight_hash
from launcher.train.loop import Trainer
from launcher.train.membership.heal import transfer_timeout
from launcher.train.membership.membership import Membership
from launcher.train.quorum.collectives import StepFailedError, abort_step
from launcher.train.quorum.manager import SingleGroupManager
from launcher.train.quorum.step_messages import StepRequests
from launcher.train.runtime.recorder import Recorder
from launcher.train.titan import TitanModel, build_semi_sync
from launcher.train.titan_adapter import TitanAdapter

#: Minimum interval between progress events. It must be well below the 8 s after which a pause can count as a stall.
PROGRESS_INTERVAL_SECONDS = 2.0


class WeightSynchronizer:
    """Runs one rank's LocalSGD or DiLoCo weight syncs, and manages the state that all groups share after a sync.

    - The global weights. With LocalSGD, these are the model's weights. With DiLoCo, each group keeps a separate copy
      and updates it with the combined progress of all groups.
    - With DiLoCo, the momentum of the outer optimizer, which applies that update.
    """

    def __init__(
        self,
        method: LocalSGD | DiLoCo,
        model: TitanModel,
        wait_for_quorum: Callable[[], object],
        on_sync: Callable[[], object],
    ) -> None:
        """Allocate DiLoCo's outer momentum, and register it and the global weights as extra state of ``model``.

        Args:
            wait_for_quorum: Blocks until all groups can start a sync.
            on_sync: Called before waiting for the result of a sync.
        """
        self._method = method
        schedule = read_sync_schedule(method)
        self._manager = schedule.manager
        self._module = model.module
        self._wait_for_quorum = wait_for_quorum
        self._on_sync = on_sync
        self.fragments = schedule.fragments
        """The model fragments that DiLoCo syncs in turn, or an empty list with LocalSGD."""
        self.interval_steps = schedule.interval_steps
        """Step interval between syncs."""
        self._delay_steps = schedule.delay_steps
        """Number of steps between sending a DiLoCo fragment and applying the result."""
        self.is_in_progress = False
        """True if a sync has started but not finished."""

        names = {tensor: name.removeprefix("model.") for name, tensor in model.named_state(0, 0).items()}
        momenta = {}
        for fragment in self.fragments:
            outer = outer_optimizer(fragment)
            for parameter in (each for group in outer.param_groups for each in group["params"]):
                # The optimizer creates this lazily, but a heal or checkpoint load needs a tensor to fill before that.
                momenta[f"outer.{names[parameter]}.momentum_buffer"] = momentum = torch.zeros_like(parameter)
                outer.state[parameter]["momentum_buffer"] = momentum
        model.add_state(momenta, self.global_weight_tensors() if self.fragments else [])

    # -- Syncing ---------------------------------------------------------------------------------

    def advance(self, step: int, *, is_last: bool = False) -> bool:
        """Start or finish a weight sync if one is due after ``step``, and return True if a sync was committed.

        Starting a sync blocks until there is a quorum. All groups sync after the same steps. ``is_last`` forces a sync
        to finish now, starting one if necessary. With DiLoCo, a sync covers only one fragment.
        """
        steps_left = 0 if is_last else -step % self.interval_steps
        if not self.is_in_progress:
            if steps_left > self._delay_steps:
                return False
            self._wait_for_quorum()
            self.start_sync()
        if steps_left and self._delay_steps:  # Training continues during the transfer.
            return False

        self._on_sync()
        before = self._manager.current_step()
        if self.fragments:
            self._current_fragment.perform_sync()
        else:
            perform_sync(self._method)
        self.is_in_progress = False
        return bool(self._manager.current_step() > before)

    def start_sync(self) -> None:
        """Mark a sync as started and, with DiLoCo, send the current fragment. All groups must call this."""
        self.is_in_progress = True
        if self.fragments:
            self._current_fragment.prepare_sync()

    @property
    def _current_fragment(self) -> Any:
        """The fragment to sync next. A failed sync is retried with the same fragment."""
        return self.fragments[self._manager.current_step() % len(self.fragments)]

    def sync_all_fragments(self) -> None:
        """Run one blocking sync per DiLoCo fragment, or one for LocalSGD, without retrying a sync that fails."""
        for _ in self.fragments or [None]:
            self.advance(0)

    # -- Global weights --------------------------------------------------------------------------

    def global_weight_tensors(self) -> list[torch.Tensor]:
        """Return DiLoCo's copy of the global weights or, with LocalSGD, the model's parameters."""
        if not self.fragments:
            return list(self._module.parameters())
        return [weight for fragment in self.fragments for weight in fragment.original_parameters.values()]

    def save_as_global_weights(self) -> None:
        """Copy the model's current weights to DiLoCo's global weights. With LocalSGD, do nothing."""
        for fragment in self.fragments:
            fragment.save_parameters()

    @contextlib.contextmanager
    def use_global_weights(self) -> Iterator[None]:
        """Replace the model's local weights with DiLoCo's global weights for the duration of the block.

        If the block raises, the local weights are not restored. With LocalSGD, this does nothing.
        """
        if not self.fragments:
            yield
            return

        local_weights = [local_shard(weight.detach()).clone() for weight in self._module.parameters()]
        for fragment in self.fragments:
            fragment.restore_parameters()
        yield

        with torch.no_grad():
            for weight, local_weight in zip(self._module.parameters(), local_weights, strict=True):
                local_shard(weight).copy_(local_weight)


class SemiSyncMembership(Membership):
    """Membership of a group that trains independently between syncs. The torchft manager counts syncs, not steps."""

    _syncs_every_step = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Set up the membership with a local step counter, and defer loading a checkpoint until the first quorum."""
        super().__init__(*args, **kwargs)
        self.needs_state = True  # Defer loading: a checkpoint includes DiLoCo's state, which is created later.
        self.local_manager = SingleGroupManager()
        """Counts this group's local steps."""
        self.synced_step = 0
        """The latest step that was followed by a sync."""
        self._reported_at = -math.inf
        """Monotonic time of the latest progress event."""

    def join(self, step: int) -> None:
        """Join the run and, if NCCL is in use, make the manager use it for weight syncs.

        The NCCL timeout is set long enough to transfer all of this rank's weights.
        """
        super().join(step)
        if (group := self._network.nccl) is not None:
            # The all-reduces of all weights are enqueued at once, and each one's timeout starts at that moment.
            group.collective_timeout = max(self._timeout, transfer_timeout(map(local_shard, self._model.parameters())))
            self._network.route_allreduces(over_nccl=True)

    def _step_counters(self) -> list[int]:
        return [*super()._step_counters(), self.local_manager.current_step(), self.synced_step]

    def _set_step_counters(self, steps: list[int]) -> None:
        super()._set_step_counters(steps)
        _, own_step, self.synced_step = steps
        self.local_manager.load_state_dict({"step": own_step})

    def on_step_committed(self, requests: StepRequests) -> None:
        """Mark this group as having trained, and periodically record its progress on rank 0.

        `needs_quorum` is cleared, unless ``requests`` contains a request to leave the run.
        """
        self._end_step(needs_quorum=bool(requests.leave))
        if self._recorder.rank == 0 and time.monotonic() - self._reported_at >= PROGRESS_INTERVAL_SECONDS:
            # Without these events, the monitor would treat a long period between syncs as a hang.
            self._reported_at = time.monotonic()
            self._recorder.record(ProgressEvent(titan_step=self.local_manager.current_step()))


class SemiSyncTrainer(Trainer):
    """Runs the training loop on one rank of a replica group that trains independently between syncs."""

    _membership_type = SemiSyncMembership
    _membership: SemiSyncMembership
    _model: TitanModel
    _non_finite_cause = Cause.NOT_FINITE
    """A non-finite gradient affects only this group, which can restart and heal from the others."""

    def __init__(self, config: JobConfig, recorder: Recorder, titan: TitanAdapter[Any], settings: RankSettings) -> None:
        """Set up the trainer and the weight synchronizer, changing the ``auto`` transport in ``config`` to gloo."""
        if config.fault_tolerance.process_group == "auto":
            # Only the per-step gradient exchange can detect that NCCL does not work.
            config.fault_tolerance.process_group = "gloo"
        super().__init__(config, recorder, titan, settings)
        method = build_semi_sync(config, self._membership.manager, self._model)
        self._synchronizer = WeightSynchronizer(
            method, self._model, self._wait_for_sync_quorum, self._record_busy_syncing
        )
        self._saves.allocate_staging()  # The state now includes DiLoCo's tensors.
        self._has_joined = False
        """True if this group has joined a quorum since it started."""
        self._quorum_wait_seconds = 0.0
        """Time spent waiting for the other groups before the latest sync."""
        if recorder.rank == 0:
            recorder.record(ProgressEvent(joining=True))

    @property
    def _manager(self) -> SingleGroupManager:
        """The local manager, which counts this group's steps without involving other groups."""
        return self._membership.local_manager

    # -- Joining the quorum ----------------------------------------------------------------------

    def _try_join_quorum(self) -> bool:
        """Wait for a new quorum, healing or loading a checkpoint if needed, and return False if the attempt fails.

        The caller must then retry. A failed quorum also aborts the connections to the other groups.
        """
        membership = self._membership
        membership.require_quorum()
        try:
            return membership.try_start_step(self._load_checkpoint)
        except StepFailedError:
            abort_step(membership.manager)
            return False

    def _record_busy_syncing(self) -> None:
        """Record a ``busy`` event that suspends hang detection during a sync, for as long as a heal may take."""
        self._membership.record_busy("sync")

    def _wait_for_sync_quorum(self) -> None:
        """Mark this group as busy, retry without a limit until it has joined a quorum, and record the waiting time."""
        self._record_busy_syncing()
        started = time.perf_counter()
        while not self._try_join_quorum():
            pass
        self._quorum_wait_seconds = time.perf_counter() - started
        self._timer.add_elapsed("wait", started)

    def _load_checkpoint(self) -> int:
        """Load the checkpoint, if there is one, and return the number of syncs up to its step.

        The checkpoint also sets the global weights, the local step and the latest synced step. The returned number is
        that of a run without failures. torchft compares it to determine which group is ahead.
        """
        step = self._saves.load()
        self._manager.load_state_dict({"step": step})
        self._membership.synced_step = step
        self._synchronizer.save_as_global_weights()
        return math.ceil(step / self._synchronizer.interval_steps)

    def _try_start_step(self) -> bool:
        """Return True if a step can start, which requires only that this group has joined a quorum once.

        Until then, each call tries to join a quorum and returns False, even if it succeeds. On joining, the group takes
        part in the sync that the other groups have just started, if any, and validates if due. Later steps start
        without waiting for the other groups.
        """
        if self._has_joined:
            return True
        if not self._try_join_quorum():
            return False

        step = self._manager.current_step()
        if self._membership.has_trained:  # The other groups have just started a sync.
            self._has_joined = True
            self._synchronizer.start_sync()
            self._after_step(step)
        elif self._membership.manager.should_commit():  # After this commit, any group that starts must heal.
            self._has_joined = True
            self._validate_if_due(step - 1)
        if self._has_joined:  # Waiting for the other groups does not count as step time.
            self._timer.reset()
            self._metrics.reset_throughput()
        return False  # Have the caller recheck the step, because the run may already be complete.

    def _leave_if_due(self, step: int) -> bool:
        """Unless a sync is in progress, decide with all ranks whether to leave, and if so shut down and return True.

        If no other group continues training, the group first syncs and saves.
        """
        # Leaving during a sync would make the all-reduce fail for the other groups.
        return not self._synchronizer.is_in_progress and super()._leave_if_due(step)

    # -- After a step ----------------------------------------------------------------------------

    def _after_step(self, step: int) -> None:
        """Sync the weights if a sync is due, and call `_after_sync` to save and validate if it was committed.

        If the sync after the run's last step fails, the local step is rewound, so that the group repeats the steps
        whose progress was lost.
        """
        is_last = step == self._config.training.steps
        self._quorum_wait_seconds = 0.0
        started = time.perf_counter()
        has_synced = self._synchronizer.advance(step, is_last=is_last)
        self._timer.add_elapsed("exchange", started + self._quorum_wait_seconds)

        if has_synced:
            self._after_sync()
        elif is_last:
            # The final sync failed, which loses the progress since the previous sync.
            self._manager.load_state_dict(
                {"step": max(step - self._synchronizer.interval_steps, self._membership.synced_step)}
            )

    def _after_sync(self) -> None:
        """Record the step and the weight hash of a committed sync, then save a checkpoint and validate if due.

        Only the first group of the quorum saves. Values derived from the weights, such as float8 scales, are
        recomputed.
        """
        membership = self._membership
        step = self._manager.current_step()
        since = membership.synced_step
        membership.synced_step = step

        if torch.accelerator.is_available():
            torch.accelerator.synchronize()  # DiLoCo copies its weights asynchronously.
        self._model.on_weights_changed()
        syncs = membership.manager
        self._recorder.record(
            WeightsEvent(
                step=syncs.current_step(),
                quorum_id=membership.quorum_id,
                hash=weight_hash(self._synchronizer.global_weight_tensors()),
                **self._timer.take_report(),
            )
        )

        if self._saves.is_due(step, since) and syncs.participating_rank() == 0:
            with self._synchronizer.use_global_weights():
                self._saves.save(step)
        self._validate_if_due(since)

    def _validate_if_due(self, since: int) -> None:
        """Validate the global weights together with the other groups, if validation became due after step ``since``.

        If another group is lost, this group finishes the validation alone and then aborts its connections.
        """
        step = self._manager.current_step()
        if not self._validation.is_due(step, since):
            return
        manager = self._membership.manager
        with self._synchronizer.use_global_weights():
            # If another group is lost now, this group computes the remaining validation batches itself.
            self._validation.run_if_due(manager, step, since=since, is_last=True)
        if manager.errored():
            abort_step(manager)  # Otherwise the next sync would use the failed connections.

    def _save_before_leaving(self, step: int) -> None:
        """Try once to sync any unsynced progress, then save the global weights if this group is the quorum's first."""
        if step != self._membership.synced_step or len(self._synchronizer.fragments) > 1:
            self._synchronizer.sync_all_fragments()
        if self._membership.manager.participating_rank() == 0:
            with self._synchronizer.use_global_weights():
                super()._save_before_leaving(step)

    def _finish_run(self) -> None:
        """Print the fingerprint of the global weights, shut down and record the end of the run."""
        with self._synchronizer.use_global_weights():
            super()._finish_run()
