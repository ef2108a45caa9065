"""No query waits forever for an NVIDIA driver that hangs."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pynvml
import pytest

from launcher.common.errors import UsageError
from launcher.common.hardware import nvml
from launcher.jobs import local
from launcher.node import health_check, transport_choice
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually


@pytest.fixture
def hung_driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[None]]:
    """Block nvmlInit until the test ends, and return a list with one entry per call."""
    calls: list[None] = []
    release = threading.Event()

    def init() -> None:
        calls.append(None)
        release.wait()

    monkeypatch.setattr(pynvml, "nvmlInit", init)
    monkeypatch.setattr(nvml, "QUERY_TIMEOUT_SECONDS", 0.05)
    yield calls
    release.set()
    eventually(lambda: not nvml.is_driver_hung(), 30, "the abandoned query ends", 0.01)


def test_hung_nvidia_driver_is_queried_only_once_and_later_queries_fail_without_calling_it(
    hung_driver: list[None],
) -> None:
    assert transport_choice.node_fingerprint() == transport_choice.library_versions()
    assert nvml.TIMEOUT_MESSAGE in health_check.check_node("cuda", 0, skip_script=True)
    with pytest.raises(nvml.DriverTimeoutError):
        nvml.query_driver(lambda _: None)
    eventually(lambda: hung_driver, 30, "the first query starts", 0.01)
    assert len(hung_driver) == 1


@pytest.mark.usefixtures("hung_driver")
def test_local_run_gpu_lookup_raises_usage_error_if_nvidia_driver_hangs() -> None:
    with pytest.raises(UsageError, match="did not respond in time"):
        local._available_gpus({})


def test_nvml_query_driver_returns_result_or_propagates_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_GPU_IS_LOST)

    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    assert nvml.query_driver(lambda module: module) is pynvml
    with pytest.raises(nvml.DriverError, match="GPU is lost"):
        nvml.query_driver(fail)
    with pytest.raises(ZeroDivisionError):
        nvml.query_driver(lambda _: 1 / 0)


def test_only_modules_that_time_out_driver_calls_import_pynvml() -> None:
    package = REPOSITORY / "launcher"
    users = {str(path.relative_to(package)) for path in package.rglob("*.py") if "import pynvml" in path.read_text()}
    users = {name for name in users if not name.startswith("tools/gpu_check/")}  # Its subprocesses have a timeout.
    assert users == {"common/hardware/nvml.py", "node/gpus.py", "node/health_check.py"}, "use `query_driver`"
