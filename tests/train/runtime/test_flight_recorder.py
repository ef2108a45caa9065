"""torchtitan does not override the launcher's settings for the Flight Recorder."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from launcher.common.network import free_port
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu")]
VARIABLE = "TORCH_NCCL_DUMP_ON_TIMEOUT"


@pytest.mark.parametrize(("has_workaround", "expected"), [(True, "0"), (False, "1")])
def test_init_parallel_dims_keeps_flight_recorder_dumps_off_although_torchtitan_enables_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_workaround: bool, expected: str
) -> None:
    """If the case without the workaround fails, `preserve_recorder_settings` is no longer needed."""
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


RECORD_A_VOTE = """
from launcher.train.runtime.import_patches import prepare_device

prepare_device("cpu")
import json, sys, torch
from launcher.node.hangs.rank_stacks import parse_collectives
from launcher.train import titan
from launcher.train.quorum.collectives import max_over_ranks
from launcher.train.runtime.debug_server import enable_flight_recorder
from launcher.train.titan.device_mesh import init_parallel_dims

dump = torch._C._distributed_c10d._dump_fr_trace_json
enable_flight_recorder(dump)
init_parallel_dims(titan.load_config(sys.argv[1:]))
max_over_ranks(1)
print(*(call.name for call in parse_collectives(json.loads(dump(True, False)))))
"""


def test_collectives_on_cpus_are_recorded_although_the_config_disables_the_recorder(tmp_path):
    """The recorder reads its size once per process."""
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    env = {**os.environ, **rank, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    flags = [f"--job.config_file={CONFIG}", f"--job.dump_folder={tmp_path}", "--comm.trace_buf_size=0"]

    output = subprocess.check_output([sys.executable, "-c", RECORD_A_VOTE, *flags], env=env, text=True, timeout=110)

    assert output.splitlines()[-1] == "all_reduce"
