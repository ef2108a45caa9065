"""Observe the torchft ``Manager`` through which the user's script trains one model across replica groups."""

from __future__ import annotations

import functools
from typing import Any

from launcher.common.events.event_types import RecordEvent
from launcher.common.protocol.exit_causes import Cause
from launcher.extras.hooks.hook_config import HookConfig
from launcher.extras.hooks.script_log import abort_rank
from launcher.train.runtime import torchft_records

#: Hook variable that is set if the launcher runs the lighthouse. The monitor then identifies each replica group by the
#: ID that the hooks assign. Otherwise, the script's own replica ID is kept.
ASSIGN_REPLICA_ID_VARIABLE = "TFT_NAMES_REPLICA"


class TorchftManagerHook:
    """Observes the script's torchft ``Manager`` and assigns its replica ID.

    It also aborts the rank if the run has several replica groups but the script creates no ``Manager``.
    """

    def __init__(self, record_event: RecordEvent, env: HookConfig) -> None:
        self._record_event = record_event
        self._env = env
        self._num_groups = int(env.get("NUM_REPLICA_GROUPS", "1"))
        self.is_used = False
        """Whether the script has created a ``Manager``. If so, torchft reports the steps."""

    def on_torchft_import(self, module: Any) -> None:
        original = module.Manager.__init__

        @functools.wraps(original)
        def init(manager: Any, *args: Any, **kwargs: Any) -> None:
            self.is_used = True
            if ASSIGN_REPLICA_ID_VARIABLE in self._env:
                kwargs["replica_id"] = f"replica_{self._env['TFT_REPLICA']}"
            original(manager, *args, **kwargs)

        module.Manager.__init__ = init
        torchft_records.forward_to_events(self._record_event, is_first_rank=self._env["RANK"] == "0")

    def abort_if_unused(self) -> None:
        if self._num_groups > 1 and not self.is_used:
            abort_rank(
                f"the script creates no torchft Manager, so each of the {self._num_groups} replica groups would train "
                "a separate model; resubmit without --replicas, or adapt the script "
                "(see docs/guides/torchft-scripts.md)",
                Cause.GROUPS_APART,
                self._env,
            )
