"""Several replica groups that train one model, through the ``Manager`` of torchft in the user's script."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from launcher.common.exit_causes import Cause
from launcher.train import torchft_records
from launcher.train.hooks.script_log import abort_rank

#: Hook variable that is set if the launcher runs the lighthouse. The monitor then identifies each replica group by the
#: ID that the hooks assign. Otherwise, the script's own replica ID is kept.
ASSIGN_REPLICA_ID_VARIABLE = "TFT_NAMES_REPLICA"


class TorchftManagerHook:
    """Whether this rank trains together with the other replica groups."""

    def __init__(self, record_event: Callable[..., None], env: Mapping[str, str]) -> None:
        self._record_event = record_event
        self._env = env
        self._num_groups = int(env.get("NUM_REPLICA_GROUPS", "1"))
        self.is_used = False
        """Whether the script has made a ``Manager``. Then torchft knows the steps."""

    def on_torchft_import(self, module: Any) -> None:
        """The script has imported `torchft.manager`."""
        usual = module.Manager.__init__

        @functools.wraps(usual)
        def init(manager: Any, *args: Any, **kwargs: Any) -> None:
            self.is_used = True
            if ASSIGN_REPLICA_ID_VARIABLE in self._env:
                kwargs["replica_id"] = f"replica_{self._env['TFT_REPLICA']}"
            usual(manager, *args, **kwargs)

        module.Manager.__init__ = init
        torchft_records.forward_to_events(self._record_event, is_first_rank=self._env["RANK"] == "0")

    def abort_if_unused(self) -> None:
        """End this rank if the groups train apart."""
        if self._num_groups > 1 and not self.is_used:
            abort_rank(
                f"its script makes no Manager of torchft, so each of the {self._num_groups} replica groups would train a "
                "model of its own: submit again without --replicas, or change the script as docs/own-script.md says",
                Cause.GROUPS_APART,
                self._env,
            )
