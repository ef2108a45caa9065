"""Unfit nodes are named, and GPUs are watched, with a module that stands in for NVIDIA's."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from launcher.common.system import wait_until
from launcher.node import gpus, health_check
from tests.support.nvml import Nvml, nvml

__all__ = ["nvml"]


def test_a_fit_node_passes(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    assert health_check.check_node("cuda", 3) == ""


@pytest.mark.parametrize("names", ["GPU-0abcdef0-1111,GPU-2abcdef0-1111", "GPU-0,GPU-2", "MIG-1,MIG-2"])
def test_gpus_may_be_named_by_their_uuids_and_be_slices(
    nvml: Nvml, monkeypatch: pytest.MonkeyPatch, names: str
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", names)
    assert health_check.check_node("cuda", 2) == ""
    assert health_check.check_node("cuda", 3) == "found 2 GPUs but need 3"


def test_a_gpu_in_slices_keeps_its_memory_secret(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    nvml.sliced.add(5)
    assert health_check.check_node("cuda", 1) == ""


def infiniband(folder: Path, **ports: tuple[str, str, int]) -> Path:
    """What Linux says of ports: state, link layer, and how often each has lost its link."""
    for name, (state, layer, lost) in ports.items():
        port = folder / "infiniband" / name / "ports/1"
        (port / "counters").mkdir(parents=True, exist_ok=True)
        (port / "state").write_text(f"{state}\n")
        (port / "link_layer").write_text(f"{layer}\n")
        (port / "counters/link_downed").write_text(f"{lost}\n")
    return folder / "infiniband"


def test_a_port_of_infiniband_that_loses_its_link_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(health_check, "PORTS_SEEN_ACTIVE", set())
    up, down = "4: ACTIVE", "1: DOWN"
    folder = infiniband(
        tmp_path,
        mlx5_0=(up, "InfiniBand", 2),
        mlx5_1=(down, "InfiniBand", 0),  # never had a cable
        mlx5_2=(down, "Ethernet", 3),
        mlx5_3=(up, "InfiniBand", 0),
        mlx5_4=(down, "InfiniBand", 1),  # somebody has unplugged it, perhaps a year ago
    )
    monkeypatch.setattr("launcher.common.infiniband.SYSFS_DIR", folder)
    assert health_check.check_node("cpu", 1) == ""
    assert "link on mlx5_4 went down" in capsys.readouterr().err

    infiniband(tmp_path, mlx5_3=(down, "InfiniBand", 1))
    assert health_check.check_node("cpu", 1) == "InfiniBand link lost on mlx5_3"

    infiniband(tmp_path, mlx5_0=(down, "InfiniBand", 3))
    assert health_check.check_node("cpu", 1) == "", "the whole network is down, and another node would not help"


def test_ranks_that_were_killed_may_hold_their_gpus_for_a_moment(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setattr(gpus, "MEMORY_RELEASE_TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr("time.sleep", lambda seconds: nvml.free.clear())
    assert health_check.check_node("cuda", 1) == ""


def test_a_gpu_that_needs_a_reset_is_named(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.needs[2] = 1
    assert health_check.check_node("cuda", 3) == "GPU 2 needs a reset, according to its driver"


def test_a_gpu_trains_on_though_it_will_remap_memory_at_its_next_reset(
    nvml: Nvml, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.rows[2] = 0, 1, 1, 0
    assert health_check.check_node("cuda", 3) == ""


def test_a_broken_nvlink_is_named(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.broken_link = 3, 7
    assert health_check.check_node("cuda", 3) == "GPU 3 has 17 of 18 NVLinks"


def give_up_soon(monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    """Wait only a moment for these checks. The others keep their time: a busy machine may need it."""
    usual = health_check._run_with_timeout

    def limited(name: str, check: Callable[[], str]) -> str:
        with pytest.MonkeyPatch.context() as patch:
            if name in names:
                patch.setattr(health_check, "CHECK_TIMEOUT_SECONDS", 0.3)
            return usual(name, check)

    monkeypatch.setattr(health_check, "_run_with_timeout", limited)


def test_a_shared_file_system_that_hangs_is_not_the_nodes_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    give_up_soon(monkeypatch, "the local disk", "slurm/node-check.sh")
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text("exec sleep 5\n")
    hangs = threading.Event()
    monkeypatch.setattr("tempfile.TemporaryFile", lambda: hangs.wait(10))
    assert health_check.check_node("cpu", 1) == ""
    hangs.set()


def test_a_long_check_of_the_site_ends_with_all_that_it_has_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That may use the GPUs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(health_check, "CHECK_TIMEOUT_SECONDS", 1.0)
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text("sleep 7.25 & sleep 7.25\n")
    assert health_check.check_node("cpu", 1) == ""

    def are_gone() -> bool:
        return not [each for each in psutil.process_iter(["cmdline"]) if each.info["cmdline"] == ["sleep", "7.25"]]

    assert wait_until(are_gone, 5)


def test_everything_wrong_with_a_node_is_named(nvml: Nvml) -> None:
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text('echo "the fan is off"; exit 1\n')
    found = health_check.check_node("cuda", 8)
    for part in (
        "found 6 GPUs but need 8",
        "GPU 1 has 12 of 80 GiB free: another process is using it",
        "GPU 4 has faulty memory",
        "GPU 5 is not responding (GPU is lost)",
        "slurm/node-check.sh failed: the fan is off",
    ):
        assert part in found


def test_a_node_with_too_little_memory_is_unfit() -> None:
    assert "GiB of memory is free, but 1000000 ranks need" in health_check.check_node("cpu", 1_000_000)


def test_a_driver_that_hangs_is_not_waited_for(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    give_up_soon(monkeypatch, "the NVIDIA driver")
    hangs = threading.Event()
    monkeypatch.setattr(nvml, "nvmlInit", lambda: hangs.wait(10), raising=False)
    assert health_check.check_node("cuda", 1) == "the NVIDIA driver did not respond in time"
    hangs.set()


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
