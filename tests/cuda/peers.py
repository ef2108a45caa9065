"""Connect an NCCL group to peers that do not exist, which the stub NCCL does not detect."""

from __future__ import annotations

import json
import time
from unittest import mock

from torchft.process_group import ProcessGroup, ReconfigureOptions


def connect(group: ProcessGroup, num_members: int = 2) -> None:
    with mock.patch("socket.gethostname", return_value="127.0.0.1"):
        own = group.get_reconfigure_handle()
    peers = [json.dumps(json.loads(own) | {"id": str(number)}) for number in range(1, num_members)]
    options = ReconfigureOptions()
    options.uuid = time.time_ns()
    options.handles = [own, *peers]
    group.reconfigure(options).wait()
