"""The GPU side of the branches that no training reaches or checks. test_gpu.py runs this file on the simulated GPU."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from launcher.common.network import free_port
from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.settings import Settings
from launcher.tools import probe, torch_probe
from launcher.train.models import memory_estimate
from launcher.train.runtime import debug_server
from launcher.train.trainer import load_torchtitan
from tests.gpu import nvml
from tests.support.short_training import CONFIG


def test_gpu_signature_is_model_name_if_gradients_are_compared_and_otherwise_sm_count() -> None:
    load_torchtitan(RankSettings.from_env())
    from launcher.train.membership.group_signature import gpu_signature

    assert gpu_signature(torch.device("cuda", 0), is_compared=True) == nvml.MODEL
    assert gpu_signature(torch.device("cuda", 0), is_compared=False) == "132 multiprocessors"


def test_gpu_oom_error_states_capacity() -> None:
    config: Any = SimpleNamespace(
        activation_checkpoint=SimpleNamespace(mode="none"),
        training=SimpleNamespace(local_batch_size=1),
        parallelism=SimpleNamespace(data_parallel_replicate_degree=1),
    )
    with (
        pytest.raises(SystemExit, match=r"does not fit in GPU memory \(\d+ GiB\)"),
        memory_estimate.explain_gpu_oom(config, "hsdp"),
    ):
        raise torch.OutOfMemoryError


def test_set_thread_device_switches_debug_server_thread_to_gpu_of_local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_RANK", "1")
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(torch.accelerator.current_device_index).result() == 0
        thread.submit(debug_server.set_thread_device).result()
        assert thread.submit(torch.accelerator.current_device_index).result() == 1


def test_doctor_probe_counts_gpus_and_reports_missing_gcc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    settings = Settings(config=CONFIG, device="cuda", outputs=tmp_path, flags=["--compile.enable"])
    facts = probe.probe_trainer(settings)
    assert facts["gpus"] == 2
    assert facts["cannot_compile"] == "gcc"


def test_doctor_measures_bandwidth_over_nccl_and_gloo(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    access = torch_probe.StoreAccess("127.0.0.1", "127.0.0.1", free_port(), socket_options={}, variables={})
    monkeypatch.setattr(torch_probe, "ALLREDUCE_BYTES", dict.fromkeys(torch_probe.ALLREDUCE_BYTES, 1024))
    torch_probe.measure_bandwidth(0, "cpu:gloo,cuda:nccl", ranks=1, nodes=1, node=0, options=[], access=access)
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["bytes_per_second"].keys() == {"gloo", "nccl"}
