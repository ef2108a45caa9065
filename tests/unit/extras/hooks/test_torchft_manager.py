"""The hooks assign torchft replica IDs only if the launcher runs the lighthouse."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from launcher.extras.hooks.torchft_manager import ASSIGN_REPLICA_ID_VARIABLE, TorchftManagerHook
from launcher.train.runtime import torchft_records


@pytest.mark.parametrize(("env", "expected"), [({}, "mine_1"), ({ASSIGN_REPLICA_ID_VARIABLE: "1"}, "replica_3")])
def test_torchft_manager_hook_overrides_replica_id_only_if_the_launcher_requests_it(
    monkeypatch: pytest.MonkeyPatch, env: dict[str, str], expected: str
) -> None:
    class Manager:
        def __init__(self, replica_id: str) -> None:
            self.replica_id = replica_id

    monkeypatch.setattr(torchft_records, "LOGGERS", {})
    hooks = TorchftManagerHook(lambda *_, **__: None, {"TFT_REPLICA": "3", "RANK": "0", **env})
    hooks.on_torchft_import(SimpleNamespace(Manager=Manager))
    assert Manager(replica_id="mine_1").replica_id == expected
