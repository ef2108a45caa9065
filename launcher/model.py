"""Re-exports for programs written against version 1.0. Internal code imports these names from their own modules."""

from launcher.common.errors import LAUNCHER, BlindError, CriticalError, KitError, UsageError
from launcher.common.events import Event, append_events, as_line, fingerprint, parse_event, read_events
from launcher.common.protocol.exit_causes import MOVES, RESTART_SECONDS, TIME_IS_UP, Cause, Next
from launcher.common.timestamps import time_in
from launcher.monitor.state.group_state import GroupState

UNFIT = f"{Cause.UNFIT_NODE.value}: "
DIVERGES = f"{Cause.DIVERGES.value}: "

__all__ = [
    "DIVERGES",
    "LAUNCHER",
    "MOVES",
    "RESTART_SECONDS",
    "TIME_IS_UP",
    "UNFIT",
    "BlindError",
    "CriticalError",
    "Event",
    "GroupState",
    "KitError",
    "Next",
    "UsageError",
    "append_events",
    "as_line",
    "fingerprint",
    "parse_event",
    "read_events",
    "time_in",
]
