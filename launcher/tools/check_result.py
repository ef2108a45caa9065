"""The result of one check of `launcher doctor`."""

from __future__ import annotations

from dataclasses import dataclass, field

#: Check statuses. With a warning, the run works but may wait in the queue or recover slowly. "wait" announces a check
#: that is in progress.
OK = "ok"
WARNING = "warning"
FAILED = "failed"
UNKNOWN = "unknown"
WAIT = "wait"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of the doctor's report, with advice that is printed unless the status is "ok"."""

    status: str
    check: str
    message: str
    advice: str = ""
    is_unrequested: bool = field(default=False, kw_only=True)
    """True if the command's options omit the check, so that its "unknown" status does not affect the exit code."""

    def __str__(self) -> str:
        text = f"{self.status:<8} {self.check}: {self.message}"
        return f"{text}\n{'':<8} -> {self.advice}" if self.advice and self.status != OK else text
