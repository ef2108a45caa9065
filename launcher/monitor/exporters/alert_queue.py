"""Send a batch of alerts through the user's ``--on-alert`` command without exceeding a webhook's rate limit.

Slack accepts one message per second and rejects the rest with HTTP 429. Alerts are therefore sent one at a time, unless
a command takes longer than `SLOW_COMMAND_SECONDS`. The command is repeated only if it fails and reports a rate limit,
because repeating it after other failures could duplicate a message.

`AlertHook` runs this module as a separate process for each batch, so queued alerts outlive the guardian. The processes
of one run take turns through a lock file.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

from launcher.common.locks import acquire_lock
from launcher.common.logs import ignore_errors
from launcher.monitor.exporters.event_commands import run_alert_command

#: Pause between the exit of one command (or `SLOW_COMMAND_SECONDS` after its start) and the start of the next.
INTERVAL_SECONDS = 1.0
#: Time after which the next alert is sent even though the previous command is still running.
SLOW_COMMAND_SECONDS = 5.0
#: Delays before repeating a command that was rate limited, for example because other runs share the webhook.
RETRY_DELAYS_SECONDS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
#: Time after which a batch stops waiting for earlier batches.
LOCK_TIMEOUT_SECONDS = 300.0
RATE_LIMITED = re.compile(r"(?i)\b(?:error|status|code|HTTP\S*)\W{1,3}429\b|too many requests|rate.?limit")

Result = tuple[int, str]


def is_rate_limited(result: Result) -> bool:
    exit_code, output = result
    return exit_code != 0 and RATE_LIMITED.search(output) is not None


def send_all(
    command: str, alerts: Sequence[Mapping[str, str]], timeout: int, pool: ThreadPoolExecutor
) -> list[Future[Result]]:
    """Run ``command`` for each alert, retrying on rate limits.

    Each future holds the ``(exit code, output)`` of an alert's last attempt. Slow commands may still be running.
    """

    def run(variables: Mapping[str, str]) -> Result:
        exit_code, output = run_alert_command(command, variables, timeout)
        with ignore_errors(OSError):  # The disk may be full.
            os.write(sys.stdout.fileno(), output.encode(errors="replace"))
        return exit_code, output

    def send(variables: Mapping[str, str]) -> Future[Result]:
        attempt = pool.submit(run, variables)
        wait([attempt], SLOW_COMMAND_SECONDS)
        return attempt

    attempts: list[Future[Result]] = []
    for variables in alerts:
        if attempts:
            time.sleep(INTERVAL_SECONDS)
        attempt = send(variables)
        for delay in RETRY_DELAYS_SECONDS:
            should_retry = attempt.done() and is_rate_limited(attempt.result())
            if not should_retry:
                break
            time.sleep(delay * random.uniform(1, 1.5))  # noqa: S311 - jitter
            attempt = send(variables)
        attempts.append(attempt)
    return attempts


def main() -> None:
    """Send the alerts that stdin describes as JSON, after the run's earlier batches.

    The exit code is that of the first failed command.
    """
    request = json.load(sys.stdin)
    lock_path = Path(request["lock"])  # Its modification time records when the previous batch ended.
    with ThreadPoolExecutor(len(request["alerts"])) as pool:
        with contextlib.ExitStack() as stack:
            with ignore_errors(OSError):  # Send the alerts even if the lock file cannot be created.
                is_first = not lock_path.exists()
                lock = acquire_lock(lock_path, LOCK_TIMEOUT_SECONDS)
                if lock is not None:
                    stack.enter_context(lock)
                if not is_first:
                    idle_seconds = max(0.0, time.time() - lock_path.stat().st_mtime)
                    time.sleep(max(0.0, INTERVAL_SECONDS - idle_seconds))
            attempts = send_all(request["command"], request["alerts"], request["timeout"], pool)
            with ignore_errors(OSError):
                os.utime(lock_path, (time.time(), time.time()))
        exit_codes = [attempt.result()[0] for attempt in attempts]
    first_failure = next((code for code in exit_codes if code != 0), 0)
    was_killed = first_failure < 0
    sys.exit(128 - first_failure if was_killed else first_failure)


if __name__ == "__main__":
    main()
