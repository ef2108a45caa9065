"""The speedups that a replica group gives up after they have made it fail.

They stay off until the task is requeued, so the group tries them again on other nodes and after each time limit.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from launcher.common.protocol.exit_causes import CANNOT_COMPILE, GATHERED_WEIGHTS_DO_NOT_FIT
from launcher.common.protocol.rank_settings import rank_variables


class Slowdown(NamedTuple):
    description: str
    variables: Mapping[str, str]
    """The ranks' variables that turn the speedup off."""


#: The slowdown that avoids each `ExitInfo.error`.
SLOWDOWNS = {
    CANNOT_COMPILE: Slowdown("without compilation", rank_variables(may_compile=False)),
    GATHERED_WEIGHTS_DO_NOT_FIT: Slowdown("without keeping weights gathered", rank_variables(may_keep_weights=False)),
}
