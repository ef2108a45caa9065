"""Tests of `launcher/train/trainer.py`."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pynvml
import pytest
import torch

from launcher.common.exit_causes import RankExit
from launcher.common.network import free_port
from launcher.train.debug_server import handle_profile_request
from launcher.train.trainer import (
    prepare_device,
    require_driver,
    require_supported_gpu,
    skip_compile_on_cpu,
    stub_modules,
)
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
#: GPUs for which torch is built.
CUDA_12 = "sm_50 sm_60 sm_70 sm_75 sm_80 sm_86 sm_90"
CUDA_13 = "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120 compute_120"


def test_the_trainer_says_what_to_do_if_somebody_starts_it_by_hand() -> None:
    """The documents of torchtitan start theirs with torchrun."""
    argv = [sys.executable, "-m", "launcher.train.trainer", "--job.config_file=c.toml"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 1
    assert "launcher submit FILE.toml --replicas 2" in done.stderr


class TestDevice:
    def test_a_profile_takes_no_memory_of_another_rank(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        """It is made in a thread of its own, and CUDA gives each new thread GPU 0."""
        did: list[object] = []
        monkeypatch.setenv("LOCAL_RANK", "3")
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
        monkeypatch.setattr(torch.accelerator, "device_count", lambda: 8)
        monkeypatch.setattr(torch.accelerator, "set_device_index", did.append)

        notes = SimpleNamespace(export_chrome_trace=did.append)
        monkeypatch.setattr(torch.profiler, "profile", lambda **options: contextlib.nullcontext(notes))
        request = SimpleNamespace(get_param={"seconds": "0", "path": str(tmp_path / "x.json")}.get)
        handle_profile_request(request, SimpleNamespace(set_content=lambda *_: None, set_status=lambda _: None))
        gpu, path = did
        assert gpu == 3
        assert str(path).endswith("/x.json")

    def test_a_node_without_its_gpus_does_not_train_on_cpu(self) -> None:
        if torch.cuda.is_available():
            pytest.skip("this machine has a GPU")
        with pytest.raises(SystemExit, match="TFT_DEVICE=cpu"):
            prepare_device("cuda")

    @pytest.mark.parametrize(
        ("built_for", "capability", "fits"),
        [
            (CUDA_12, (9, 0), True),
            (CUDA_12, (8, 9), True),
            (CUDA_12, (10, 0), False),
            (CUDA_12, (12, 0), False),
            (CUDA_13, (7, 0), False),
            (CUDA_13, (9, 0), True),
            (CUDA_13, (12, 1), True),
            (CUDA_13, (13, 0), True),
        ],
    )
    def test_a_gpu_for_which_torch_was_not_built_is_refused(
        self, built_for: str, capability: tuple[int, int], fits: bool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(torch.cuda, "get_arch_list", built_for.split)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda gpu: capability)
        monkeypatch.setattr(torch.cuda, "get_device_name", lambda gpu: "NVIDIA B200")
        with contextlib.nullcontext() if fits else pytest.raises(SystemExit, match="not support NVIDIA B200; install"):
            require_supported_gpu(3)

    @pytest.mark.parametrize(("driver", "fits"), [(12020, False), (13000, True), (13010, True)])
    def test_a_driver_that_is_too_old_for_torch_is_named(
        self, driver: int, fits: bool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
        monkeypatch.setattr(pynvml, "nvmlSystemGetCudaDriverVersion_v2", lambda: driver)
        why = "supports CUDA 12.2, but torch requires 13.0; run `make setup TORCH_CUDA=cu126`"
        with contextlib.nullcontext() if fits else pytest.raises(RankExit, match=why):
            require_driver("13.0")

    def test_a_hung_driver_makes_the_node_unfit(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("launcher.common.nvml.is_driver_hung", lambda: True)
        with pytest.raises(RankExit, match="unfit node: the NVIDIA driver did not respond in time"):
            require_driver("13.0")

    def test_who_trains_on_a_cpu_sees_no_gpu(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
        prepare_device("cpu")
        assert os.environ["CUDA_VISIBLE_DEVICES"] == ""

    def test_nothing_is_compiled_on_a_cpu_while_torchtitan_is_imported(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("TFT_DEVICE", "cpu")
        compiles = torch.compile
        with skip_compile_on_cpu():
            assert torch.compile(len, mode="max-autotune") is len
        assert torch.compile is compiles


def test_a_rank_whose_log_is_on_a_full_disk_trains_on(tmp_path: Path) -> None:
    (tmp_path / "prints.py").write_text("def main():\n    print('the last step is done', flush=True)\n")
    program = "from launcher.train import rank; rank.run('prints', [])"
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    env = {**os.environ, **alone, "TFT_RANKS": str(tmp_path), "PYTHONPATH": f"{tmp_path}:{REPOSITORY}"}
    with open("/dev/full", "w") as full:
        ended = subprocess.run([sys.executable, "-c", program], env=env, stdout=full, timeout=100, check=False)
    assert ended.returncode == 0


def test_module_stubs_are_removed_after_a_failed_import() -> None:
    with pytest.raises(ImportError), stub_modules({"stubbed_package": None}):
        raise ImportError
    assert "stubbed_package" not in sys.modules
