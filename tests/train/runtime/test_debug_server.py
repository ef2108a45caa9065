"""The debug server's handler for profile requests."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from launcher.train.runtime.debug_server import handle_profile_request

pytestmark = pytest.mark.torch


def test_failed_profile_export_closes_directory_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: str) -> None:
        raise OSError("the disk is full")

    profiler = SimpleNamespace(export_chrome_trace=fail)
    monkeypatch.setattr(torch.profiler, "profile", lambda **options: contextlib.nullcontext(profiler))
    request = SimpleNamespace(get_param={"seconds": "0", "path": str(tmp_path / "trace.json")}.get)
    with pytest.raises(OSError, match="the disk is full"):
        handle_profile_request(request, None)
    assert str(tmp_path) not in [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
