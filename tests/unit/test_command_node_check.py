"""The node check of `launcher run` does not keep a command from starting that would start without the launcher."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.node import health_check
from tests.unit.node.test_health_check import nvml  # noqa: F401


@pytest.mark.usefixtures("nvml")
def test_gpu_in_use_is_accepted_but_a_faulty_one_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert "another process is using it" in health_check.check_node("cuda", 1)
    assert health_check.check_node_for_user_command("cuda") == ("", "")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    assert health_check.check_node_for_user_command("cuda") == ("", "GPU 5 is not responding (GPU is lost)")


def test_missing_nvidia_library_is_accepted(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    import pynvml

    def fail() -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pynvml, "nvmlInit", fail)
    assert health_check.check_node("cuda", 1)
    assert health_check.check_node_for_user_command("cuda") == ("", "")
