"""Tests of the node health check, with a fake NVML module."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from launcher.common.system import wait_until
from launcher.node import gpus, health_check
from tests.support.fake_sleep import replace_sleep
from tests.support.nvml import Nvml


def test_health_check_passes_on_healthy_gpu_node(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    assert health_check.check_node("cuda", 3) is None


@pytest.mark.parametrize("names", ["GPU-0abcdef0-1111,GPU-2abcdef0-1111", "GPU-0,GPU-2", "MIG-1,MIG-2"])
def test_health_check_counts_visible_gpus_given_as_uuids_or_mig_slices(
    nvml: Nvml, monkeypatch: pytest.MonkeyPatch, names: str
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", names)
    assert health_check.check_node("cuda", 2) is None
    assert health_check.check_node("cuda", 3) == "found 2 GPUs but need 3"


def test_health_check_accepts_mig_gpu_without_memory_information(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    nvml.sliced.add(5)
    assert health_check.check_node("cuda", 1) is None


def write_infiniband_ports(folder: Path, **ports: tuple[str, str, int]) -> Path:
    """Write the sysfs files of ports, each given as its state, link layer and number of link losses."""
    for name, (state, layer, link_losses) in ports.items():
        port = folder / "infiniband" / name / "ports/1"
        (port / "counters").mkdir(parents=True, exist_ok=True)
        (port / "state").write_text(f"{state}\n")
        (port / "link_layer").write_text(f"{layer}\n")
        (port / "counters/link_downed").write_text(f"{link_losses}\n")
    return folder / "infiniband"


def test_health_check_fails_on_newly_lost_infiniband_link_unless_all_links_are_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(health_check, "PORTS_SEEN_ACTIVE", set())
    up, down = "4: ACTIVE", "1: DOWN"
    folder = write_infiniband_ports(
        tmp_path,
        mlx5_0=(up, "InfiniBand", 2),
        mlx5_1=(down, "InfiniBand", 0),  # never had a cable
        mlx5_2=(down, "Ethernet", 3),
        mlx5_3=(up, "InfiniBand", 0),
        mlx5_4=(down, "InfiniBand", 1),  # unplugged, possibly long ago
    )
    monkeypatch.setattr("launcher.common.hardware.infiniband.SYSFS_DIR", folder)
    assert health_check.check_node("cpu", 1) is None
    assert "link on mlx5_4 went down" in capsys.readouterr().err

    write_infiniband_ports(tmp_path, mlx5_3=(down, "InfiniBand", 1))
    assert health_check.check_node("cpu", 1) == "InfiniBand link lost on mlx5_3"

    write_infiniband_ports(tmp_path, mlx5_0=(down, "InfiniBand", 3))
    assert health_check.check_node("cpu", 1) is None, "the whole network is down, and another node would not help"


def test_health_check_waits_for_killed_ranks_to_free_gpu_memory(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setattr(gpus, "MEMORY_RELEASE_TIMEOUT_SECONDS", 60.0)
    replace_sleep(monkeypatch, lambda seconds: nvml.free.clear())
    assert health_check.check_node("cuda", 1) is None


def test_health_check_reports_gpu_that_needs_reset(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.needs[2] = 1
    assert health_check.check_node("cuda", 3) == "GPU 2 needs a reset, according to its driver"


def test_health_check_accepts_gpu_with_pending_row_remap(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.rows[2] = 0, 1, 1, 0
    assert health_check.check_node("cuda", 3) is None


def test_health_check_reports_broken_nvlink(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2,3")
    nvml.broken_link = 3, 7
    assert health_check.check_node("cuda", 3) == "GPU 3 has 17 of 18 NVLinks"


def shorten_timeouts(monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    """Shorten the timeout of only these checks. The others may need their full timeout on a busy machine."""
    original = health_check._run_with_timeout

    def limited(name: str, check: Callable[[], str]) -> str:
        with pytest.MonkeyPatch.context() as patch:
            if name in names:
                patch.setattr(health_check, "CHECK_TIMEOUT_SECONDS", 0.3)
            return original(name, check)

    monkeypatch.setattr(health_check, "_run_with_timeout", limited)


def test_health_check_passes_even_if_disk_check_and_site_check_script_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shorten_timeouts(monkeypatch, "the local disk", "slurm/node-check.sh")
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text("exec sleep 5\n")
    release = threading.Event()
    monkeypatch.setattr("tempfile.TemporaryFile", lambda: release.wait(10))
    assert health_check.check_node("cpu", 1) is None
    release.set()


def test_health_check_kills_child_processes_of_timed_out_site_check_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child processes may be using the GPUs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(health_check, "CHECK_TIMEOUT_SECONDS", 1.0)
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text("sleep 7.25 & sleep 7.25\n")
    assert health_check.check_node("cpu", 1) is None

    def children_have_exited() -> bool:
        return not [
            process for process in psutil.process_iter(["cmdline"]) if process.info["cmdline"] == ["sleep", "7.25"]
        ]

    assert wait_until(children_have_exited, 5)


def test_health_check_reports_all_problems_together(nvml: Nvml) -> None:
    Path("slurm").mkdir()
    Path("slurm/node-check.sh").write_text('echo "the fan is off"; exit 1\n')
    problems = health_check.check_node("cuda", 8)
    for part in (
        "found 6 GPUs but need 8",
        "GPU 1 has 12 of 80 GiB free: another process is using it",
        "GPU 4 has faulty memory",
        "GPU 5 is not responding (GPU is lost)",
        "slurm/node-check.sh failed: the fan is off",
    ):
        assert part in problems


def test_health_check_fails_if_node_has_too_little_memory_for_its_ranks() -> None:
    assert "GiB of memory is free, but 1000000 ranks need" in health_check.check_node("cpu", 1_000_000)


def test_health_check_reports_hung_nvidia_driver_after_timeout(nvml: Nvml, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_timeouts(monkeypatch, "the NVIDIA driver")
    release = threading.Event()
    monkeypatch.setattr(nvml, "nvmlInit", lambda: release.wait(10), raising=False)
    older_threads = set(threading.enumerate())
    assert health_check.check_node("cuda", 1) == "the NVIDIA driver did not respond in time"

    release.set()
    for thread in set(threading.enumerate()) - older_threads:  # The check must not continue during later tests.
        thread.join(60)


@pytest.mark.usefixtures("nvml")
def test_health_check_for_user_command_accepts_busy_gpu_but_reports_faulty_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert "another process is using it" in health_check.check_node("cuda", 1)
    assert health_check.check_node_for_user_command("cuda") == (None, None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    assert health_check.check_node_for_user_command("cuda") == (None, "GPU 5 is not responding (GPU is lost)")


def test_health_check_accepts_missing_nvidia_library_only_for_user_command(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    import pynvml

    def fail() -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pynvml, "nvmlInit", fail)
    assert health_check.check_node("cuda", 1)
    assert health_check.check_node_for_user_command("cuda") == (None, None)
