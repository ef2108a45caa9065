"""Track which replica groups train together: how a group joins the run, heals, confirms a quorum and leaves.

The methods of `Membership` appear in the order in which they run::

    join ─► try_start_step: quorum ─► confirm ─► heal or load a checkpoint ─► train ─► decide_departure ─► leave
                  ▲                                                             │
                  └────── after a failure, or if a group joins or leaves ◄──────┘

While the membership is stable, steps start without requesting a quorum. If a group is lost, the step fails in all
other groups. Each of them then requests a new quorum from the lighthouse, which excludes the lost group.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import NoReturn

import torch

from launcher.checkpoints.lineage import with_commit
from launcher.common.events.event_types import BusyEvent, GatheredEvent, HealEvent
from launcher.common.network import has_ipv6
from launcher.common.protocol import secret
from launcher.common.protocol.exit_causes import Cause, RankExit, format_reason
from launcher.common.protocol.presence import PresenceConnection
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.signature import resume_advice
from launcher.config.config_type import JobConfig
from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.gradients.shards import local_shard
from launcher.train.gradients.weight_hash import group_digest
from launcher.train.membership.departure import Departure, DepartureFacts, choose_departure
from launcher.train.membership.heal import Healer, StateOrigin, transfer_timeout
from launcher.train.membership.heal_wait import HealWaiter
from launcher.train.membership.lateness import LatenessWatch
from launcher.train.membership.slow_group import DropOutStreak
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.quorum.collectives import (
    StepFailedError,
    gather_over_groups,
    max_over_ranks,
    run_or_fail_step,
    sum_over_groups,
)
from launcher.train.quorum.manager import (
    LighthouseWatcher,
    NoQuorumError,
    SingleGroupManager,
    TrainerManager,
    read_lighthouse_status,
)
from launcher.train.quorum.step_manager import StepManager
from launcher.train.quorum.step_messages import StepRequests
from launcher.train.rank import StopRequest, run_has_finished, run_is_cancelled
from launcher.train.runtime.background_read import BackgroundRead
from launcher.train.runtime.rank_signature import require_run_signature, trainer_signature
from launcher.train.runtime.recorder import Recorder
from launcher.train.step.micro_batches import MicroBatchLoader, repr_digest
from launcher.train.step.save_schedule import CheckpointSchedule

#: Version of the protocol between replica groups. Increment it on every protocol change, so that a group with new code
#: cannot join groups that run old code.
PROTOCOL_VERSION = 18
#: Number of ranks per group that report to the lighthouse's supervisor. One of them may hang while it holds the GIL.
NUM_REPORTING_RANKS = 2
#: Interval between quorum requests while waiting for groups that have not started yet.
POLL_INTERVAL_SECONDS = 0.5
#: How long the first step waits for the other groups after all groups were lost. It is short because a group that was
#: already down may never return.
RESTART_WAIT_SECONDS = 30.0


class Membership:
    """Handles quorums, heals and the decision to leave the run for this rank's replica group."""

    _syncs_every_step = True
    """True if the groups exchange their leave requests in every step."""

    def __init__(
        self,
        config: JobConfig,
        recorder: Recorder,
        model: ReplicaModel,
        batches: MicroBatchLoader,
        network: GroupNetwork,
        saves: CheckpointSchedule,
        stop_request: StopRequest,
        settings: RankSettings,
        *,
        sums: torch.dtype,
    ) -> None:
        """Compute the settings digest and read the quorum settings. No other group is contacted until `join`."""
        self._config = config
        self._recorder = recorder
        self._model = model
        self._data_location = batches.data_location
        self._network = network
        self._process_group = network.gloo_group
        self._saves = saves
        self._saved_step = BackgroundRead(saves.latest_step, 0)
        """The step of the run's latest checkpoint. Only rank 0 reads it."""
        self._tried_step = 0
        """The step of the latest checkpoint that this group has tried to catch up with."""
        self._settings = settings
        self._stop_request = stop_request
        self._gpu = gpu_signature(model.device, is_compared=config.debug.deterministic)
        self._signature = trainer_signature(config, batches.digest, str(sums), self._gpu, PROTOCOL_VERSION)
        self._settings_digest = repr_digest(self._signature, self._settings.run_name)
        self._timeout = timedelta(milliseconds=config.fault_tolerance.process_group_timeout_ms)

        self.manager: StepManager = SingleGroupManager()
        """The torchft manager, which counts steps and tracks the participating groups."""
        self._heal_waiter = HealWaiter(recorder, stop_request, settings, lambda: self._heal_timeout)
        run_secret = secret.read(Path(settings.secret_file)) if settings.secret_file else b""
        self._healer = Healer(network, self._heal_waiter, run_secret)
        self._lighthouse: LighthouseWatcher | None = None
        """The lighthouse watcher on rank 0, or None on the other ranks."""
        self._lateness: LatenessWatch | None = None
        """None without fault tolerance, with LocalSGD and DiLoCo, and if every step requests a quorum."""
        self._drop_outs = DropOutStreak()
        self.quorum_id = -1
        """ID of the quorum in which this group trains, or -1 before its first quorum."""
        self.join_step = 0
        """Step at which this group joined the run."""

        self.needs_quorum = True
        """True if the next step must start with a new quorum. Only `require_quorum` and `_end_step` change it."""
        self.is_cut_off = False
        """True if this group has to leave and could not get a quorum."""
        self.needs_quorum_always = settings.quorum_each_step
        self._requests = StepRequests()
        """The summed requests of all ranks in all groups, from the latest step."""

        self._has_restarted = recorder.attempt > 1
        self.needs_state = self._has_restarted and config.fault_tolerance.enable
        """True until the first quorum shows whether this group heals or loads a checkpoint. Loading is deferred because
        it can take a minute."""

        self._expected_groups = settings.num_groups
        """Number of replica groups that the first step waits for."""
        self._min_groups = settings.min_replicas
        """Number of groups that is enough to start once `_start_deadline` has passed."""
        self._start_deadline = 0.0
        self.has_trained = False
        """True if this group, or a group that shared a quorum with it, has trained since it started."""

    # -- Joining ---------------------------------------------------------------------------------

    def join(self, step: int) -> None:
        """Set the completed steps to ``step`` and, with fault tolerance, start the manager.

        From then on, other groups wait for this one. A group whose heals keep failing backs off first.
        """
        if self._config.fault_tolerance.enable:
            require_run_signature(self._signature, resume_advice, self._settings)
            self._heal_waiter.back_off()
            self.manager = self._create_manager()
        self.manager.load_state_dict({"step": step, "batches_committed": 0})
        self._start_deadline = time.monotonic() + self._settings.start_wait

    def _create_manager(self) -> TrainerManager:
        """Start the lighthouse watcher on rank 0, and return a new torchft manager."""
        settings = self._settings
        host = settings.node_address or os.uname().nodename
        if not has_ipv6():  # torchft's servers require it.
            sys.exit(f"error: the kernel of {host} has no IPv6 support; boot it without ipv6.disable=1")

        manager = TrainerManager(
            pg=self._process_group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=1,
            use_async_quorum=False,
            init_sync=False,  # The shared seed already makes the initial weights equal.
            replica_id=f"replica_{self._recorder.replica}",
            hostname=host,
            timeout=2 * self._timeout,
            nccl=self._network.allreduce_group,
            must_leave=self._may_abandon_quorum,
        )
        if self._recorder.rank == 0:
            self._lighthouse = LighthouseWatcher(partial(read_lighthouse_status, os.environ["TORCHFT_LIGHTHOUSE"]))
            self._lighthouse.start()
        if self._syncs_every_step and not self.needs_quorum_always:
            self._lateness = self._watch_lateness(manager)
        return manager

    def _may_abandon_quorum(self) -> bool:
        """Return True if this rank should leave instead of waiting long for a quorum."""
        return self._stop_request.is_set

    def _watch_lateness(self, manager: TrainerManager) -> LatenessWatch:
        """Start and return the lateness watch, which connects to the lighthouse's supervisor on the first ranks."""
        presence = None
        # Only the group's first node has a relay to the lighthouse.
        if self._recorder.rank < NUM_REPORTING_RANKS and os.environ.get("GROUP_RANK", "0") == "0":
            presence = PresenceConnection(os.environ["TORCHFT_LIGHTHOUSE"], manager.full_replica_id)
        state_bytes = sum(local_shard(tensor).nbytes for tensor in self._model.state())
        watch = LatenessWatch(
            self._network, self._recorder, manager.internals.store, presence, state_bytes, manager.current_step
        )
        for parameter in self._model.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(watch.on_gradient)
        watch.start()
        return watch

    # -- Starting a step -------------------------------------------------------------------------

    def require_quorum(self) -> None:
        """Make the next step start with a new quorum."""
        self.needs_quorum = True

    def try_start_step(self, load: Callable[[], int]) -> bool:
        """Join a new quorum if the next step needs one, and return whether the step can start.

        All ranks must call this. It blocks until the quorum forms, and heals this group if it is behind or its
        weights differ. It exits if this group is new and its settings differ from those of the others.

        Args:
            load: Loads the latest checkpoint and returns the number of completed steps. It is called if this group
                still needs its state and could not heal, because no other group has trained.

        Returns:
            False if the step cannot start yet and the caller must retry.

        Raises:
            StepFailedError: The quorum failed, and all groups must request a new one.
        """
        if self._requests.retry and not self.needs_quorum:
            self._retry_transport()
        elif self.needs_quorum:
            self._requests = self._requests._replace(leave=0)  # The groups that had to leave have already left.
            if self._lateness is not None:
                self._count_drop_out(self._lateness)
            try:
                self.manager.start_quorum(weights_digest=self._weights_digest())
            except NoQuorumError:
                self.is_cut_off = True
                return False
            run_or_fail_step(self.manager, lambda: None)  # The rendezvous may have failed on some rank.
            self._move_if_too_slow()
            if not (self._ensure_state(load) and self._confirm_quorum()):
                time.sleep(POLL_INTERVAL_SECONDS)
                return False
            if self._lighthouse is not None:
                manager = self.manager
                self._lighthouse.reset(self.quorum_id, manager.participating_rank(), manager.num_participants())
            self._network.deadline.start_timing()

        self.require_quorum()  # Cleared again if the step commits.
        return True

    def _count_drop_out(self, lateness: LatenessWatch) -> None:
        """Suspend the lateness watch, and count any drop-out from the previous quorum. All ranks must call this."""
        has_dropped_out = lateness.has_dropped_out
        lateness.on_quorum_request()
        (any_dropped_out,) = max_over_ranks(has_dropped_out)
        if any_dropped_out:
            self._drop_outs = self._drop_outs.after_drop_out(self.manager.num_participants())

    def _move_if_too_slow(self) -> None:
        """Exit, so that this group moves to another node, if the groups that are ahead train faster without it."""
        if not self._must_heal:  # This group may have the only copy of the latest weights.
            return
        groups_ahead = self.manager.num_participants() - len(self.manager.heal_sources)
        if self._drop_outs.must_move(groups_ahead):
            problem = f"the replica group was too slow for {self._drop_outs.drop_outs} steps in a row"
            raise RankExit(f"error: {format_reason(Cause.UNFIT_NODE, problem)}", Cause.UNFIT_NODE, error=problem)

    def _weights_digest(self) -> int:
        """Return a hash of the state that must be the same in all groups at this step. All ranks must call this."""
        return group_digest([*self._model.parameters(), *self._model.extra_state()])

    def _retry_transport(self) -> None:
        """Renegotiate the transport within the current quorum, which also works while the lighthouse is down."""
        self.require_quorum()  # In case the negotiation fails.
        with self._recorder.busy("network"):
            self._network.connect(self.manager)

    def _ensure_state(self, load: Callable[[], int]) -> bool:
        """Load the checkpoint if that is still necessary, and return False if the group then needs another quorum.

        ``load`` is called only if loading was deferred and the group cannot heal, and only the first call can load.
        Another quorum is needed if the manager's step has changed. A restarted group that loads a checkpoint also
        limits its wait for the other groups to `RESTART_WAIT_SECONDS`.
        """
        if self._must_heal:
            return True
        if self._healer.has_partial_state:
            problem = "a heal was interrupted and no other replica group can repeat it, so this group must restart"
            raise RankExit(f"error: {problem}", Cause.CRASH)
        if not self.needs_state:
            return True
        self.needs_state = False

        step = load()
        self._on_checkpoint_loaded(step)
        if step > 0 and self._has_restarted:
            self._start_deadline = min(self._start_deadline, time.monotonic() + RESTART_WAIT_SECONDS)
        return self.manager.current_step() == 0

    def _on_checkpoint_loaded(self, step: int) -> None:
        self.manager.load_state_dict({"step": step, "batches_committed": 0})

    def _quorum_step(self) -> int:
        """Return the training step from which the quorum continues unless it loads a checkpoint."""
        return self.manager.current_step()

    def _catch_up_with_checkpoint(self) -> bool:
        """Load the latest checkpoint if a member has seen one ahead of the quorum, and return whether it tried.

        All ranks of all groups must call this. A quorum is behind if the groups that continued without its members are
        lost. Each checkpoint is tried once, so a damaged one cannot keep the quorum from training.
        """
        step = self._quorum_step()
        (seen,) = max_over_ranks(self._untried_saved_step)
        latest = max(saved for (saved,) in gather_over_groups(self.manager, seen if seen > step else 0))
        if not latest:
            return False
        loaded_step = self._saves.load_if_ahead(step)
        if loaded_step != step:
            self._on_checkpoint_loaded(loaded_step)
        if self._recorder.rank == 0:  # If the checkpoint was set aside, its step may be saved again.
            self._tried_step = min(latest, self._saved_step.refresh())
        return True

    @property
    def _untried_saved_step(self) -> int:
        return self._saved_step.latest if self._saved_step.latest != self._tried_step else 0

    # -- Healing ---------------------------------------------------------------------------------

    @property
    def _heal_timeout(self) -> timedelta:
        """How long a group may heal without reporting progress, which grows with the size of this rank's state."""
        return transfer_timeout(map(local_shard, self._model.state()))

    def record_busy(self, what: str = "heal") -> None:
        """Record a ``busy`` event that suspends hang detection for this group for as long as a heal may take."""
        self._recorder.record(BusyEvent(what=what, seconds=self._heal_timeout.total_seconds()))

    @property
    def _must_heal(self) -> bool:
        return self.manager.participating_rank() in self.manager.heal_sources

    def _heal(self) -> None:
        """Copy the state to the members that lack it, or raise `StepFailedError`. All groups must call this."""
        header = StateOrigin(self._recorder.replica, self._step_counters(), self._saves.lineage).to_tensors()
        state = [*header, *map(local_shard, self._model.state())]
        if not self._must_heal:
            self._healer.send(self.manager, state)
            return

        # A restart recreates a new group's state. The group neither sends it, being at step 0, nor saves it.
        is_new = not self.has_trained and self.quorum_id < 0 and self.manager.current_step() == 0
        self._healer.receive(self.manager, state, is_disposable=is_new)
        origin = StateOrigin.from_tensors(*header)
        self._saves.lineage = origin.lineage
        self._set_step_counters(origin.step_counters)
        self._model.on_weights_changed()
        self.needs_state = False
        self._recorder.record(HealEvent(step=self.manager.current_step(), source=origin.replica))

    def _step_counters(self) -> list[int]:
        """Return the counters that a heal transfers."""
        return [self.manager.current_step()]

    def _set_step_counters(self, steps: list[int]) -> None:
        self.manager.load_state_dict({"step": steps[0], "batches_committed": 0})

    def _exit_on_mismatch(self) -> NoReturn:
        """Exit with an error because another group has different data, settings or GPUs."""
        raise RankExit(
            "error: this replica group and another one have different training data, settings, code or GPU types, or "
            f"belong to different runs. On their nodes, compare {self._config.job.config_file}, the token files in "
            f"{self._data_location}, TFT_SUMS and the GPUs (here: {self._gpu or 'none'})",
            Cause.MISMATCH,
        )

    # -- Confirming a quorum ---------------------------------------------------------------------

    def _confirm_quorum(self) -> bool:
        """Handshake with the groups of a new quorum and connect to them, or return False if training cannot start.

        All ranks must call this. An unchanged quorum needs no handshake unless groups are still missing.

        Members that lack the latest weights then heal. The result is False if the first step must wait for groups that
        have not started yet, if the groups have tried to load a newer checkpoint, or if a new group has different data
        or settings. In the last case, the new group exits and the others continue.
        """
        manager = self.manager
        some_are_missing = not self.has_trained and manager.num_participants() < self._expected_groups
        if manager.quorum_id == self.quorum_id and not some_are_missing:
            if self._requests.retry:
                self._retry_transport()
            return not self._catch_up_with_checkpoint()

        if manager.heal_sources or not some_are_missing:
            self.record_busy()
        started = time.monotonic()
        has_waited_enough = manager.num_participants() >= self._min_groups and started > self._start_deadline
        any_done_waiting, any_has_trained, is_same_run = self._exchange_handshake(has_waited_enough)
        if not is_same_run and self.quorum_id < 0:
            self._exit_on_mismatch()

        waits_for_groups = some_are_missing and not (any_done_waiting or any_has_trained)
        any_waits, any_differs = max_over_ranks(waits_for_groups, not is_same_run)
        if any_differs:
            return False
        if manager.heal_sources or not any_waits:
            self._network.connect(manager)
        if manager.heal_sources:  # Even while groups are missing, or each poll would need a new quorum ID.
            self._heal()
        self._heal_waiter.forget_failures()
        self.has_trained = any_has_trained  # Only now may this group save its state.
        if any_waits:
            return False

        if self._recorder.rank == 0:
            self._saved_step.refresh()
        if self._catch_up_with_checkpoint():
            return False
        self._agree_on_deadline()

        self._model.on_weights_changed()  # This group may have loaded a checkpoint.
        if self.quorum_id < 0:
            self.join_step = manager.current_step()
        self.quorum_id = manager.quorum_id
        if self._lateness is not None:
            # The run's first quorum also measures the network, which a later one does not repeat.
            seconds = time.monotonic() - manager.quorum_formed_at if self.has_trained else 0.0
            self._lateness.on_quorum(self.quorum_id, seconds)
        self._recorder.record(GatheredEvent(seconds=round(time.monotonic() - started, 3)))
        return True

    def _agree_on_deadline(self) -> None:
        """Set the deadline of a new quorum's first step. A group that has healed may have missed earlier failures."""
        deadline = self._network.deadline
        failures = deadline.count_try(self._process_group.member_ids, self.manager.current_step())
        deadline.on_quorum(max(count for (count,) in gather_over_groups(self.manager, failures)))
        deadline.expect(self._network.agreement.micro_batch_us / 1e6)

    def _exchange_handshake(self, is_done_waiting: bool) -> tuple[bool, bool, bool]:
        """Wait for all groups of the quorum, and return ``(any_done_waiting, any_has_trained, settings_match)``.

        Each rank exchanges the handshake with the same rank of the other groups.

        Returns:
            Whether any group is done waiting for missing groups, whether any group has trained since it started, and
            whether all groups have the same settings digest.
        """
        # The all-reduce takes the maximum, and the digests are equal if the maximum equals the minimum. Never change
        # the layout of this message, because it is how groups with different code are detected.
        values = torch.tensor(
            [is_done_waiting, self.has_trained, 0, self._settings_digest, -self._settings_digest], dtype=torch.int64
        )
        run_or_fail_step(self.manager, lambda: self._process_group.allreduce_max(values, self._heal_timeout))
        any_done_waiting, any_has_trained, _, largest, smallest = values.tolist()
        return bool(any_done_waiting), bool(any_has_trained), largest == -smallest

    # -- During a step ---------------------------------------------------------------------------

    def local_requests(self) -> StepRequests:
        """Return whether this rank requests a new quorum, to leave the run, and to retry a faster transport.

        It requests a quorum if the lighthouse shows that one is needed, if a slow listing of the checkpoints has found
        one ahead of the quorum, or if every step needs one. It requests to leave after SIGTERM.
        """
        is_outdated = self._lighthouse is not None and self._lighthouse.needs_quorum
        is_behind = self._untried_saved_step > self.manager.current_step() + 1
        return StepRequests(
            quorum=is_outdated or is_behind or self.needs_quorum_always,
            leave=self._stop_request.is_set,
            retry=self._network.is_retry_due,
        )

    def on_step_committed(self, requests: StepRequests) -> None:
        """Mark this group as trained, store the summed ``requests``, and require a new quorum if they need one."""
        self._end_step(needs_quorum=bool(requests.quorum or requests.leave))
        self._requests = requests
        self._drop_outs = DropOutStreak()
        self._saves.lineage = with_commit(self._saves.lineage, self.manager.current_step() - 1, self.quorum_id)
        self._network.deadline.on_step_committed()
        if self._lateness is not None:
            self._lateness.on_step_committed()

    def _end_step(self, *, needs_quorum: bool) -> None:
        """Mark this group as trained, and set whether the next step needs a new quorum."""
        self.has_trained = True
        self.needs_quorum = needs_quorum

    # -- Leaving ---------------------------------------------------------------------------------

    def decide_departure(self) -> Departure:
        """Decide whether this group leaves the run now, because of a stop signal or because the run has finished.

        All ranks must call this. If any group asked to leave, the groups vote.
        """
        facts = DepartureFacts(self.has_trained, self._syncs_every_step, self.is_cut_off)
        if self.is_cut_off or not self.needs_quorum:
            return choose_departure(facts)

        manager = self.manager
        is_alone = self.quorum_id >= 0 and manager.num_participants() == 1
        may_be_behind = (
            self.quorum_id < 0 or is_alone or (self._lateness is not None and self._lateness.has_dropped_out)
        )
        is_too_late = self._recorder.rank == 0 and may_be_behind and run_has_finished(self._settings)
        must_leave, too_late = max_over_ranks(self._stop_request.is_set, is_too_late)
        all_leave = self._vote_on_leaving(must_leave) if self._requests.leave else None

        facts = facts._replace(
            must_leave=bool(must_leave or all_leave),
            is_finished=bool(too_late),
            is_alone=is_alone,
            all_leave=all_leave,
            participant=manager.participating_rank() if all_leave else 0,
        )
        if facts.depends_on_cancellation:
            (is_cancelled,) = max_over_ranks(run_is_cancelled(self._settings))
            facts = facts._replace(is_cancelled=bool(is_cancelled))
        return choose_departure(facts)

    def _vote_on_leaving(self, leaves: int) -> bool | None:
        """All-reduce ``leaves`` across groups and return whether all are leaving, or None if the all-reduce failed.

        All groups must call this, with ``leaves`` set to 1 if they are leaving. A cancellation reaches the groups in
        different steps, but they all leave with the first one, so that the group that saves has a backup.
        """
        is_cancelled = leaves and self._recorder.rank == 0 and run_is_cancelled(self._settings)
        counts = torch.tensor(max_over_ranks(leaves, is_cancelled))
        try:
            sum_over_groups(self.manager, counts)
        except StepFailedError:
            return None
        leaving, cancelled = counts.tolist()
        return bool(cancelled or leaving == self.manager.num_participants())

    def leave(self) -> None:
        """Close the connections to other groups without signaling a failure, and stop the manager without waiting."""
        if self._lateness is not None:
            self._lateness.close()
        self._process_group.abort(errored=False)  # Otherwise the other groups would treat this as a failure.
        self.manager.shutdown(wait=False)


def gpu_signature(device: torch.device, *, is_compared: bool) -> str:
    """Return a description of the GPU that must be the same in all replica groups, or "" for a non-CUDA device.

    ``is_compared`` means that the groups compare gradients bitwise, which requires the same GPU model. The result is
    then the GPU's name, and otherwise its multiprocessor count.
    """
    if device.type != "cuda":
        return ""
    gpu = torch.cuda.get_device_properties(device)
    # With a different multiprocessor count, torch generates different initial weights from the same seed.
    return str(gpu.name) if is_compared else f"{gpu.multi_processor_count} multiprocessors"
