"""Runs commands of the user's: after each checkpoint, to evaluate the model or to upload it, and when something is
wrong.

The guardian starts them, on the machine of the lighthouse. They are processes of their own, so they cannot disturb the
run, and go on when it has ended. After checkpoints, one command runs at a time, and may take long. Alerts are paced by
``alert_queue.py``.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import IO

from launcher.common.errors import KitError
from launcher.common.events import Event, append_events
from launcher.common.locks import Lock, acquire_lock
from launcher.common.system import wait_until
from launcher.monitor.diagnosis.findings import Finding
from launcher.run import RunDir

#: Seconds that the command for an alert may take, and for which the last ones are waited for when the run has ended.
ALERT_TIMEOUT_SECONDS = 60
CLOSE_TIMEOUT_SECONDS = 10.0
#: Additional wait at the end of a run for each queued alert, and the limit on the total of those waits.
QUEUED_ALERT_SECONDS = 2.0
MAX_QUEUE_SECONDS = 50.0
#: Characters that are shown of what the command has printed.
MAX_OUTPUT_LENGTH = 300


class AfterCheckpointHook:
    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._folder = run.path / "after-checkpoint"
        self._seen_steps: set[int] = set()
        """Steps whose checkpoint was looked at."""
        self._running: dict[int, subprocess.Popen[bytes]] = {}

    def run_once(self, saved: Iterable[int]) -> Iterator[str]:
        """Start the command for checkpoints that are new in ``saved``, the steps of the newest ones, and say which
        commands have failed."""
        for step in sorted(set(saved) - self._seen_steps):
            self._seen_steps.add(step)
            try:
                self._start(step, self._run.checkpoints / f"step-{step}")
            except (KitError, OSError) as error:
                yield f"the command after the checkpoint of step {step} was not started: {error}"

        ended = {step: process for step, process in self._running.items() if process.poll() is not None}
        for step, process in ended.items():
            del self._running[step]
            if process.returncode:
                what = f"the command after the checkpoint of step {step} has failed (exit code {process.returncode})"
                yield f"{what}: see {self._log_path(step)}"

    def _start(self, step: int, checkpoint: Path) -> None:
        command = self._run.manifest().after_checkpoint
        if not command or not checkpoint.exists():  # it was deleted since
            return

        self._folder.mkdir(exist_ok=True)
        mark = self._folder / f"step-{step}.unfinished"  # the command removes it at its end
        has_ended = self._log_path(step).exists() and not mark.exists()
        if has_ended or (lock := acquire_lock(mark)) is None:  # an earlier guardian has started it, and it goes on
            return

        with lock, self._log_path(step).open("a") as log:
            about = {"RUN": self._run.cli_argument, "STEP": str(step), "CHECKPOINT": str(checkpoint)}
            self._running[step] = _spawn_command(command, log, about, mark=mark, lock=lock)

    def _log_path(self, step: int) -> Path:
        return self._folder / f"step-{step}.log"


class AlertHook:
    """The command that gets what is wrong with a run."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._command = run.manifest().on_alert
        self._log_path = run.path / "alerts.log"
        self._running: dict[subprocess.Popen[bytes], int] = {}
        """The `alert_queue` processes, each with its number of alerts."""
        self._problem: str | None = None
        """Why the newest alert has not arrived, as all monitors know it. None: the guardian before may have told
        that."""

    def start(self, alerts: Iterable[Finding]) -> None:
        """Start the command for each of these, and note whether those before have arrived."""
        self._reap_senders()
        batch = sorted(alerts, key=lambda alert: alert.severity != "critical")
        if not (batch and self._command):
            return
        variables = [{"RUN": self._run.cli_argument, **_alert_env(self._run.name, alert)} for alert in batch]
        lock = str(self._run.path / ".alerts.lock")
        with contextlib.suppress(OSError), self._log_path.open("a") as log, open_memory_file() as request:
            json.dump(
                {"command": self._command, "alerts": variables, "timeout": ALERT_TIMEOUT_SECONDS, "lock": lock}, request
            )
            request.seek(0)
            argv = [sys.executable, "-m", "launcher.monitor.exporters.alert_queue"]
            process = subprocess.Popen(argv, stdin=request, stdout=log, stderr=log, start_new_session=True)
            self._running[process] = len(batch)

    def _reap_senders(self) -> None:
        """Note when the command begins to fail, and when it works again."""
        ended = [process for process in self._running if process.poll() is not None]
        for process in ended:
            del self._running[process]
            problem = f"exit code {process.returncode}: see {self._log_path}" if process.returncode else ""
            if problem != self._problem:
                self._problem = problem
                event = Event(t=round(time.time(), 3), kind="on_alert", fields={"problem": problem})
                with contextlib.suppress(OSError):
                    append_events(self._run.guardian_events, event)

    def close(self) -> None:
        """Wait a moment for the last alerts: a run may have ended because of them."""
        queued = max(0, sum(self._running.values()) - 1)
        timeout = CLOSE_TIMEOUT_SECONDS + min(queued * QUEUED_ALERT_SECONDS, MAX_QUEUE_SECONDS)
        wait_until(lambda: all(process.poll() is not None for process in self._running), timeout)
        self._reap_senders()


def send_test_alert(command: str) -> str:
    """Run the command for alerts once, with an alert that says it is a test; returns why it has failed, or nothing."""
    test = Finding(kind="test", severity="warning", message="this is a test. Alerts of your runs will arrive here")
    about = {"RUN": "doctor", **_alert_env("doctor", test)}
    code, output = run_alert_command(command, about, ALERT_TIMEOUT_SECONDS)
    output = " ".join(output.split())[-MAX_OUTPUT_LENGTH:]
    return f"exit code {code}: {output or 'it has printed nothing'}" if code else ""


def run_alert_command(command: str, variables: Mapping[str, str], timeout: int) -> tuple[int, str]:
    """Run the alert command once, and return its exit code and output."""
    with open_memory_file() as log:
        code = _spawn_command(command, log, variables, seconds=timeout).wait()
        log.seek(0)
        return code, log.read()


def open_memory_file() -> IO[str]:
    """Open an anonymous file that needs no disk space, so that alerts about a full disk can still be sent."""
    return open(os.memfd_create("alert"), "w+", errors="replace")


def _alert_env(run: str, alert: Finding) -> dict[str, str]:
    """An alert for the command: as JSON, and the sentence alone. Slack, Mattermost and others want that as ``text``."""
    text = f"{run}: {alert.message}"
    return {"ALERT": json.dumps({"run": run, **asdict(alert), "text": text}), "ALERT_TEXT": text}


def _spawn_command(
    command: str,
    log: IO[str],
    about: Mapping[str, str],
    *,
    mark: Path | None = None,
    lock: Lock | None = None,
    seconds: int = 0,
) -> subprocess.Popen[bytes]:
    """Start a command of the user's.

    Args:
        about: variables that say what it is for.
        mark: file to remove at the end of the command. Of the commands with marks in one folder, one runs at a time.
        lock: of the mark. The process of the command has it for as long as it lives.
        seconds: how long it may take; 0: as long as it needs.
    """
    return subprocess.Popen(
        [sys.executable, "-m", "launcher.monitor.exporters.event_commands", str(mark or ""), str(seconds), command],
        env={**os.environ, **about},
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
        pass_fds=() if lock is None else (lock.fileno(),),
    )


def main() -> None:
    mark, seconds, command = sys.argv[1:]
    os.nice(10)
    if mark:
        held = os.open(Path(mark).with_name(".lock"), os.O_WRONLY | os.O_CREAT, 0o644)  # until this process ends
        with contextlib.suppress(OSError):  # a file system without locks
            fcntl.flock(held, fcntl.LOCK_EX)

    try:
        ended = subprocess.run(command, shell=True, check=False, timeout=int(seconds) or None)  # noqa: S602 - the user's own
    except subprocess.TimeoutExpired:
        print(f"ended after {seconds} s: {command}", flush=True)
        os.killpg(0, signal.SIGKILL)  # with what it has started
    if mark:
        Path(mark).unlink(missing_ok=True)
    sys.exit(ended.returncode)


if __name__ == "__main__":
    main()
