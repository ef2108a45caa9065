"""Replace a lost lighthouse with one on this node, or else send an alert, because the guardian may be lost with it.

The launchers elect a winner by creating the next ``takeover`` record. The winner starts a supervisor, which publishes
its address only if the lost generation is still the latest. A failed takeover therefore never stops a lighthouse.

`tests/simulation/test_takeover.py` checks these invariants:

1. A lighthouse is not replaced while its guardian is alive and reaches Slurm, so a cut-off group cannot take it.
2. A takeover never overrides a user's stop, or a lighthouse that started after the election.
3. An election has one winner, and the next election for the same generation is at least `TAKEOVER_SECONDS` later.
4. A group leaves an older lighthouse at its next poll.
5. Once faults cease, all connected groups reach one lighthouse, unless a user has stopped it.
"""

from __future__ import annotations

import getpass
import math
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.files import create_once, exists_in_listing
from launcher.common.logs import logger
from launcher.lighthouse.hosted import start_hosted
from launcher.lighthouse.process import terminate_supervisor
from launcher.lighthouse.registry import Address, Election, LighthouseDir, TakeoverTerms, format_restart_command
from launcher.node.task_context import TaskContext
from launcher.run.directory import RunDir
from launcher.run.guardian_heartbeat import is_guardian_running

#: How long the lighthouse must be unreachable before a takeover, and how long a winner has to start its successor.
TAKEOVER_SECONDS = 45.0
#: How long the lighthouse must be unreachable before a launcher that cannot take over sends the alert.
OUTAGE_SECONDS = 60.0
#: Age at which the guardian's heartbeat expires during an outage.
GUARDIAN_TIMEOUT_SECONDS = 30.0
#: How long a launcher leaves the elections to the other groups after its takeover failed.
RETRY_BACKOFF_SECONDS = 600.0

SendAlert = Callable[[RunDir, str], None]
"""Sends a message about a run as the alert ``lighthouse_lost``."""


class OutageHandler:
    """Takes over the lighthouse if this launcher may, and otherwise sends one alert per outage for the entire run."""

    def __init__(self, context: TaskContext, send: SendAlert, probe: Callable[[], bool]) -> None:
        """Store the callbacks. ``probe`` connects to the lighthouse and returns whether that succeeded."""
        self._context = context
        self._send = send
        self._probe = probe
        self._folder = LighthouseDir.for_run(context.run, context.manifest)
        self._next_election: Election | None = None
        self._election_due_at = math.inf
        self._retry_at = -math.inf
        self._marker: Path | None = None
        """The file that this launcher created when it sent the alert for the current outage."""
        self._hosted: Address | None = None
        """The latest lighthouse that this launcher started."""
        self._hosted_generation = 0
        self.is_starting = False

    def reset(self) -> None:
        """Forget the outage, because the lighthouse responds."""
        marker = self._marker
        self._marker = None
        self._next_election = None
        if marker:  # If the lighthouse was not restarted, the same generation may be lost again.
            marker.unlink(missing_ok=True)

    def handle(self, failing_since: float) -> None:
        """Take the next action in an outage that started at this monotonic time."""
        # The generation is read first, so that any later stop or start defeats the takeover.
        generation = self._folder.latest_generation()
        previous = self._folder.latest_election()
        election = Election(previous.number + 1, generation)
        if election != self._next_election:  # A new winner or lighthouse gets the full timeout.
            self._election_due_at = time.monotonic() + TAKEOVER_SECONDS
            self._next_election = election

        terms = self.usable_terms()
        if terms is None:
            if time.monotonic() - failing_since >= OUTAGE_SECONDS and not self._probe():
                self._alert_unless_handled(generation)
            return

        address = self._folder.address()
        is_vacant = address is None and previous.generation != generation
        is_due = is_vacant or time.monotonic() >= self._election_due_at
        if not is_due or (address is not None and not self._is_host_lost(address.host)):
            return
        # Probe last, because the checks may have blocked for as long as the outage lasted.
        if not self._probe() and self._folder.win_election(election, self._context.nodes[0]):
            self._take_over(generation, terms, is_handover=is_vacant and terms.is_hosted)

    def usable_terms(self) -> TakeoverTerms | None:
        """Return the lighthouse's terms if this launcher may take over, or else None."""
        run = self._context.run
        can_run_guardian = not run.is_local and shutil.which("squeue") is not None  # A container may lack Slurm.
        if not can_run_guardian or time.monotonic() < self._retry_at:
            return None
        terms = self._folder.takeover_terms()
        if terms is None or terms.user != getpass.getuser():
            return None
        return terms if self._folder.current_claim().run == run.array_job_id else None

    def _is_host_lost(self, host: str) -> bool:
        """Return True if the guardian on ``host`` is silent, or cannot reach Slurm although this node can."""
        context = self._context
        if not is_guardian_running(context.run, GUARDIAN_TIMEOUT_SECONDS, host):
            return True
        if exists_in_listing(context.run.no_slurm_marker(host)):
            with absorb("reach Slurm", KitError):
                return bool(context.slurm.allocated_nodes(context.task_id))
        return False

    def _take_over(self, generation: int, terms: TakeoverTerms, *, is_handover: bool) -> None:
        """Start the successor of ``generation`` on this node."""
        node, node_address = self._context.nodes[0], self._context.settings.node_address
        self.is_starting = True
        try:
            self._hosted = start_hosted(self._folder, node_address, terms.heartbeat_ms, generation)
            self._hosted_generation = generation + 1
        except (KitError, OSError, subprocess.TimeoutExpired) as error:
            logger.warning(f"could not take over the lighthouse on {node}: {error}")
            self._retry_at = time.monotonic() + RETRY_BACKOFF_SECONDS
            return
        finally:
            self.is_starting = False

        message = (
            f"the lighthouse was lost, and now runs with its guardian on {node}. To move them to a login node, run "
            f"`{self._restart_command}` there"
        )
        logger.info(message)
        if not is_handover:
            self._send(self._context.run, message)

    def is_host(self) -> bool:
        """Return True if this launcher started the latest lighthouse, and no user stopped it."""
        if self._hosted is None or self._folder.takeover_terms() is None:
            return False
        address = self._folder.address()
        has_exited = address is None and self._folder.latest_generation() == self._hosted_generation + 1
        return address == self._hosted or has_exited

    def stop_hosting(self) -> None:
        if self._hosted is not None:
            with absorb("stop the lighthouse", KitError):
                terminate_supervisor(self._hosted)

    def _alert_unless_handled(self, generation: int) -> None:
        run, node = self._context.run, self._context.nodes[0]
        marker = run.outage_marker(generation)
        if exists_in_listing(marker) or run.has_ended() or is_guardian_running(run, GUARDIAN_TIMEOUT_SECONDS):
            return
        if not create_once(marker, f"{node}\n"):
            return
        self._marker = marker
        message = (
            f"the lighthouse has been unreachable from {node} for a minute, and no guardian is running: all "
            f"replica groups will block if one is lost. Restart it with `{self._restart_command}` "
            "(docs/guides/troubleshooting.md)"
        )
        logger.warning(message)
        self._send(run, message)

    @property
    def _restart_command(self) -> str:
        return format_restart_command(self._folder.name, self._context.run.path.parent.parent)
