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

from launcher.common.network import free_port
from launcher.common.protocol.exit_causes import RankExit
from launcher.train.runtime.debug_server import handle_profile_request
from launcher.train.runtime.device_checks import require_driver, require_supported_gpu
from launcher.train.runtime.import_patches import prepare_device, skip_compile_on_cpu, stub_modules
from tests.support.gates import create_key
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
#: The GPU architectures that each torch build supports.
CUDA_12 = "sm_50 sm_60 sm_70 sm_75 sm_80 sm_86 sm_90"
CUDA_13 = "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120 compute_120"


@pytest.mark.release
def test_trainer_started_directly_suggests_launcher_submit() -> None:
    """torchtitan's documentation starts its trainer with torchrun."""
    argv = [sys.executable, "-m", "launcher.train.trainer", "--job.config_file=c.toml"]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 1
    assert "launcher submit FILE.toml --replicas 2" in result.stderr


class TestDevice:
    def test_profile_request_selects_gpu_of_rank(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        """The profile is taken in a new thread, for which CUDA selects GPU 0."""
        calls: list[object] = []
        monkeypatch.setenv("LOCAL_RANK", "3")
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
        monkeypatch.setattr(torch.accelerator, "device_count", lambda: 8)
        monkeypatch.setattr(torch.accelerator, "set_device_index", calls.append)

        profiler = SimpleNamespace(export_chrome_trace=calls.append)
        monkeypatch.setattr(torch.profiler, "profile", lambda **options: contextlib.nullcontext(profiler))
        request = SimpleNamespace(get_param={"seconds": "0", "path": str(tmp_path / "x.json")}.get)
        handle_profile_request(request, SimpleNamespace(set_content=lambda *_: None, set_status=lambda _: None))
        gpu, path = calls
        assert gpu == 3
        assert str(path).endswith("/x.json")

    def test_rank_without_gpu_exits_and_suggests_cpu_device_instead_of_falling_back(self) -> None:
        if torch.cuda.is_available():
            pytest.skip("this machine has a GPU")
        with pytest.raises(SystemExit, match="TFT_DEVICE=cpu"):
            prepare_device("cuda")

    @pytest.mark.parametrize(
        ("built_for", "capability", "is_supported"),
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
    def test_rank_exits_only_if_torch_build_does_not_support_its_gpu(
        self, built_for: str, capability: tuple[int, int], is_supported: bool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(torch.cuda, "get_arch_list", built_for.split)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda gpu: capability)
        monkeypatch.setattr(torch.cuda, "get_device_name", lambda gpu: "NVIDIA B200")
        with (
            contextlib.nullcontext()
            if is_supported
            else pytest.raises(SystemExit, match="not support NVIDIA B200; install")
        ):
            require_supported_gpu(3)

    @pytest.mark.parametrize(("driver", "is_supported"), [(12020, False), (13000, True), (13010, True)])
    def test_rank_exits_if_nvidia_driver_is_too_old_for_torch(
        self, driver: int, is_supported: bool, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
        monkeypatch.setattr(pynvml, "nvmlSystemGetCudaDriverVersion_v2", lambda: driver)
        message = "supports CUDA 12.2, but torch requires 13.0; run `make setup TORCH_CUDA=cu126`"
        with contextlib.nullcontext() if is_supported else pytest.raises(RankExit, match=message):
            require_driver("13.0")

    def test_hung_nvidia_driver_makes_rank_exit_as_unfit_node(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("launcher.common.hardware.nvml.is_driver_hung", lambda: True)
        with pytest.raises(RankExit, match="unfit node: the NVIDIA driver did not respond in time"):
            require_driver("13.0")

    def test_cpu_training_hides_gpus(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
        prepare_device("cpu")
        assert os.environ["CUDA_VISIBLE_DEVICES"] == ""

    def test_skip_compile_on_cpu_disables_torch_compile_temporarily(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("TFT_DEVICE", "cpu")
        original = torch.compile
        with skip_compile_on_cpu("cpu"):
            assert torch.compile(len, mode="max-autotune") is len
        assert torch.compile is original


@pytest.mark.release
def test_rank_exits_successfully_although_its_stdout_is_on_full_disk(tmp_path: Path) -> None:
    (tmp_path / "prints.py").write_text("def main():\n    print('the last step is done', flush=True)\n")
    program = "from launcher.train import rank; rank.run('prints', [])"
    single_rank = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    env = {**os.environ, **single_rank, "TFT_RANKS": str(tmp_path), "PYTHONPATH": f"{tmp_path}:{REPOSITORY}"}
    env["TFT_KEY_FILE"] = create_key(tmp_path)
    with open("/dev/full", "w") as full:
        result = subprocess.run([sys.executable, "-c", program], env=env, stdout=full, timeout=100, check=False)
    assert result.returncode == 0


def test_module_stubs_are_removed_after_a_failed_import() -> None:
    with pytest.raises(ImportError), stub_modules({"stubbed_package": None}):
        raise ImportError
    assert "stubbed_package" not in sys.modules
