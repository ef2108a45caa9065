"""Turn alerts into W&B messages without losing any to W&B's limits. This module does no I/O.

W&B drops a message whose title it has sent recently, so a repeated title gets a number. A failure of many replica
groups would send a message for each, so the alerts beyond `MAX_MESSAGES` share one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from launcher.monitor.diagnosis.finding import Finding
from launcher.run.wandb_run import MAX_TITLE_LENGTH

#: At most this many messages are sent in any `RATE_WINDOW_SECONDS`.
MAX_MESSAGES = 5
RATE_WINDOW_SECONDS = 60.0
#: Maximum length of a message's text.
MAX_TEXT_LENGTH = 4000
#: Maximum length of the file, node or GPU name in an alert title. The end is kept, because that is where names differ.
MAX_SUBJECT_LENGTH = 30
#: W&B's level for each severity, from the highest to the lowest.
LEVELS = {"critical": "ERROR", "warning": "WARN", "info": "INFO"}


class WandbMessage(NamedTuple):
    """The arguments of `WandbRun.alert`."""

    title: str
    text: str
    level: str


class WandbAlertQueue:
    """Holds a run's alerts until they may be sent."""

    def __init__(self, run_name: str) -> None:
        self._run_name = run_name
        self._pending: list[Finding] = []
        self._sent_at: list[float] = []
        self._title_counts: Counter[str] = Counter()

    def add(self, alerts: Iterable[Finding]) -> None:
        self._pending.extend(alerts)

    def pop_due(self, now: float) -> list[WandbMessage]:
        """Return the messages that may be sent at the monotonic time ``now``."""
        self._sent_at = [t for t in self._sent_at if now - t < RATE_WINDOW_SECONDS]
        allowed = MAX_MESSAGES - len(self._sent_at)
        if allowed == 0:
            return []
        if len(self._pending) > allowed:
            messages = self.pop_all()
        else:
            messages = [self._compose([alert]) for alert in self._pending]
            self._pending = []
        self._sent_at += [now] * len(messages)
        return messages

    def pop_all(self) -> list[WandbMessage]:
        """Merge all pending alerts into one message, ignoring the rate limit."""
        messages = [self._compose(self._pending)] if self._pending else []
        self._pending = []
        return messages

    def _compose(self, alerts: Sequence[Finding]) -> WandbMessage:
        """Merge alerts under the title and level of the most severe one."""
        worst = min(alerts, key=lambda alert: list(LEVELS).index(alert.severity))
        title = f"{self._run_name}: {alert_title(worst)}"[:MAX_TITLE_LENGTH]
        self._title_counts[title] += 1
        suffix = f" ({self._title_counts[title]})" if self._title_counts[title] > 1 else ""
        if len(alerts) > 1:
            suffix += f", and {len(alerts) - 1} more"

        line_length = max(MAX_TEXT_LENGTH // len(alerts) - 1, MAX_SUBJECT_LENGTH)
        text = "\n".join(alert.message[:line_length] for alert in alerts)
        title = title[: MAX_TITLE_LENGTH - len(suffix)] + suffix
        return WandbMessage(title, text[:MAX_TEXT_LENGTH], LEVELS[worst.severity])


def alert_title(alert: Finding) -> str:
    if alert.kind == "replica_lost":
        return f"replica {alert.replica} is lost"
    if alert.kind == "replica_recovered":
        return f"replica {alert.replica} has recovered"
    words = [alert.kind]
    if alert.replica is not None:
        words.append(f"replica {alert.replica}")
    if alert.what:
        words.append(alert.what[-MAX_SUBJECT_LENGTH:])
    return " ".join(words)
