"""torchtitan does not override the launcher's setting for Flight Recorder dumps."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu")]
VARIABLE = "TORCH_NCCL_DUMP_ON_TIMEOUT"


@pytest.mark.parametrize(("has_workaround", "expected"), [(True, "0"), (False, "1")])
def test_init_parallel_dims_keeps_flight_recorder_dumps_off_although_torchtitan_enables_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_workaround: bool, expected: str
) -> None:
    """If the case without the workaround fails, `preserve_dump_settings` is no longer needed."""
    import torch.distributed as dist
    from torchtitan.distributed import utils

    from launcher.train import titan
    from launcher.train.titan.device_mesh import init_parallel_dims

    original, seen = dist.init_process_group, []

    def init_process_group(**_: Any) -> None:
        seen.append(os.environ[VARIABLE])
        original("gloo", rank=0, world_size=1, store=dist.HashStore())

    monkeypatch.setattr(dist, "init_process_group", init_process_group)
    flags = [f"--job.config_file={CONFIG}", f"--job.dump_folder={tmp_path}", "--comm.trace_buf_size=100"]
    config = titan.load_config(flags)
    with mock.patch.dict(os.environ, {VARIABLE: "0"}):
        if has_workaround:
            init_parallel_dims(config)
        else:
            utils.init_distributed(config.comm, base_folder=str(tmp_path))
        dist.destroy_process_group()
        assert [*seen, os.environ[VARIABLE]] == [expected, expected]
