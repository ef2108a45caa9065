"""Send a run's metrics and alerts to Weights & Biases."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence

from launcher.common.locks import acquire_lock
from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.display.run_metrics import exported_metrics
from launcher.monitor.state.run_state import RunState
from launcher.run import wandb_run
from launcher.run.directory import RunDir
from launcher.run.wandb_run import TIMEOUT_ENV, WandbRun, run_id

#: Interval between rows logged to W&B while the quorum is unchanged.
LOG_INTERVAL_SECONDS = 10.0
#: Maximum length of the file, node or GPU name in an alert title. The end is kept, because that is where names differ.
MAX_SUBJECT_LENGTH = 30


class WandbSender:
    """Sends a run's metrics and alerts to a separate W&B run, if no other monitor of the run is doing so.

    That W&B run is in the same W&B group as those of the replica groups.
    A lock file ensures that only one of a run's monitors, including the guardian, logs at a time.
    """

    def __init__(self, run: RunDir, echo: Callable[[str], object]) -> None:
        """Prepare the sender without contacting W&B, which `publish` does. ``echo`` receives error messages."""
        self._run = run
        self._echo = echo
        self._stack = contextlib.ExitStack()
        self._wandb: WandbRun | None = None
        self._run_created_at = 0.0
        self._logged_at = 0.0
        self._logged_quorum = -1
        self._has_failed = False

    def publish(self, state: RunState, findings: Sequence[Finding], new: Sequence[Finding]) -> None:
        """Send the metrics and the important alerts in ``new`` to W&B, unless another monitor holds the W&B lock.

        An alert is important if it is critical or reports a lost replica group. Without the lock, alerts are dropped.
        Each call tries to take the run's W&B lock file until it succeeds, and then starts the W&B run. Metrics are sent
        only every `LOG_INTERVAL_SECONDS`, after a quorum change, and once the run has finished or failed.
        """
        self._wandb = self._wandb or self._try_start_run()
        if self._wandb is None:
            return

        for alert in new:
            if alert.kind == "replica_lost" or alert.severity == "critical":
                self.send_alert(alert)

        is_given_up = bool(state.fatal_error) and not (
            state.active_replicas or state.reached_last_step or state.cancelled
        )
        self._has_failed = is_given_up or any(finding.kind == "ended_early" for finding in findings)
        is_over = state.finished or self._has_failed
        is_new_quorum = state.quorum_id != self._logged_quorum
        if is_over or is_new_quorum or time.time() >= self._logged_at + LOG_INTERVAL_SECONDS:
            self._logged_at = time.time()
            self._logged_quorum = state.quorum_id
            row = {f"tft/{name}": value for name, value in exported_metrics(state, findings).items()}
            # Use the run's age in seconds as the step: W&B requires increasing steps, even across monitor restarts.
            self._wandb.log(row, int(self._logged_at - self._run_created_at))

    def _try_start_run(self) -> WandbRun | None:
        """Take the W&B lock and start the W&B run, or return None without the lock.

        `publish` keeps retrying, because the monitor that holds the lock may exit.
        """
        lock = None
        with contextlib.suppress(OSError):  # The run directory may belong to another user.
            lock = acquire_lock(self._run.path / ".wandb.lock")
        if lock is None:
            return None

        self._stack.enter_context(lock)
        return self._start_run()

    def send_alert(self, alert: Finding) -> None:
        """Send one alert without taking the W&B lock, which a machine that is down may still hold."""
        self._wandb = self._wandb or self._start_run()
        self._wandb.alert(f"{self._run.name}: {alert_title(alert)}", alert.message)

    def _start_run(self) -> WandbRun:
        """Set defaults in ``os.environ``, and start the W&B run."""
        os.environ.update(TIMEOUT_ENV | {"WANDB_SILENT": "true"} | os.environ)
        manifest = self._run.manifest()
        self._run_created_at = manifest.created
        started = WandbRun(
            self._echo,
            str(self._run.path),
            id=run_id(manifest, "controller"),
            resume="allow",
            name=f"{manifest.run} controller",
            group=os.environ.get("WANDB_RUN_GROUP") or manifest.run,
            job_type="controller",
            tags=["torchft", manifest.run],
            config={"settings": manifest.settings, "versions": manifest.versions},
            settings={"silent": True, "console": "off", "x_disable_stats": True},
        )
        self._stack.callback(lambda: started.close(int(self._has_failed), wandb_run.CLOSE_TIMEOUT_SECONDS))
        return started

    def close(self) -> None:
        """Finish the W&B run if one was started, marking it as failed if the training failed, and release the lock."""
        self._stack.close()


def alert_title(alert: Finding) -> str:
    """Return a short title that names the alert's kind, its replica group and the affected file, node or GPU.

    The title omits the alert's message, and keeps only the end of a long name. W&B sends a given title only once per
    `ALERT_COOLDOWN_SECONDS`, and truncates long titles.
    """
    if alert.kind == "replica_lost":
        return f"replica {alert.replica} is lost"
    who = "" if alert.replica is None else f"replica {alert.replica}"
    return " ".join(filter(None, [alert.kind, who, alert.what[-MAX_SUBJECT_LENGTH:]]))
