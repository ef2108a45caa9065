"""What a rank records: events, and hashes of its weights; and the device that it may use."""

from __future__ import annotations

import contextlib
import errno
import io
import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pynvml
import pytest
import torch

from launcher.common import events
from launcher.common.exit_causes import RankExit
from launcher.common.network import free_port
from launcher.train import appender, telemetry
from launcher.train.debug_server import handle_profile_request
from launcher.train.recorder import Recorder
from launcher.train.trainer import (
    prepare_device,
    require_driver,
    require_supported_gpu,
    skip_compile_on_cpu,
    stub_modules,
)
from launcher.train.weight_hash import weight_hash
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


class TestWeightHash:
    def test_any_single_weight_changes_it(self) -> None:
        torch.manual_seed(0)
        model = torch.nn.Linear(64, 64)
        before = weight_hash(model.parameters())
        assert before == weight_hash(model.parameters())
        assert len(before) == 16

        with torch.no_grad():
            model.weight[3, 5] = torch.nextafter(model.weight[3, 5], torch.tensor(9.0))
        assert weight_hash(model.parameters()) != before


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


def test_a_disk_that_hangs_holds_up_nobody_who_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    hangs = threading.Event()
    written: list[str] = []

    class File(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            assert hangs.wait(60)
            written.append(record.getMessage())

    monkeypatch.setattr(logging.getLogger(), "handlers", [File()])
    at_the_end: list[Callable[[], None]] = []
    monkeypatch.setattr("atexit.register", at_the_end.append)
    appender.enable_async_logging()

    logging.getLogger("torchft.manager").warning("step %d", 3)
    assert not written
    hangs.set()
    (wait,) = at_the_end
    wait()
    assert written == ["step 3"]


class TestRecorder:
    def test_events_wait_for_room_on_a_full_disk(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(appender, "RETRY_INTERVAL_SECONDS", 0.01)
        path = tmp_path / "events.jsonl"
        path.symlink_to("/dev/full")
        file = appender.AsyncAppender(str(path))
        for number in range(3):
            file.append(b"%d\n" % number)
        time.sleep(0.1)
        path.unlink()
        path.touch()
        file.flush()
        assert path.read_text() == "0\n1\n2\n"

    def test_events_go_where_the_run_is_after_it_was_renamed(self, tmp_path: Path) -> None:
        (tmp_path / "run").mkdir()
        file = appender.AsyncAppender(str(tmp_path / "run" / "events.jsonl"))
        (tmp_path / "run").rename(tmp_path / "renamed")
        file.append(b"1\n")
        file.flush()
        assert (tmp_path / "renamed" / "events.jsonl").read_text() == "1\n"

    @pytest.mark.parametrize("when", ["write", "close"])
    def test_a_disk_may_refuse_in_the_middle_of_a_line_or_only_at_the_end(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
    ) -> None:
        """NFS says only when a file is closed that it has no room."""
        refusals = [when]

        class File(io.FileIO):
            def write(self, data: Any) -> int:
                return super().write(data[:10] if refusals == ["write"] and refusals.pop() else data)

            def close(self) -> None:
                super().close()
                if refusals == ["close"] and refusals.pop():
                    os.truncate(path, 0)
                    raise OSError(errno.EDQUOT, "Disk quota exceeded")

        monkeypatch.setattr(appender, "RETRY_INTERVAL_SECONDS", 0.01)
        monkeypatch.setattr(events, "open", lambda path, mode, buffering: File(path, "a+"), raising=False)
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)
        recorder.record("commit", step=1)
        recorder.flush()
        assert [event.kind for event in events.read_events(path.read_bytes())] == ["commit"]

    def test_a_disk_that_hangs_holds_up_nobody(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        hangs = threading.Event()
        write = appender.AsyncAppender._write_pending
        monkeypatch.setattr(appender.AsyncAppender, "_write_pending", lambda file: hangs.wait(60) and write(file))
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)

        began = time.monotonic()
        for step in range(100):
            recorder.record("commit", step=step)
        assert time.monotonic() - began < 0.5
        assert not path.exists()

        hangs.set()
        recorder.record("leave")
        recorder.flush()
        steps = [json.loads(line).get("step") for line in path.read_text().splitlines()]
        assert steps == [*range(100), None]

    @pytest.mark.parametrize("moves", [True, False])
    def test_it_goes_on_after_its_file_was_renamed_or_removed(self, tmp_path: Path, moves: bool) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=0, rank=0, attempt=1)
        recorder.record("before")
        recorder.flush()
        if moves:
            path.rename(tmp_path / "old")
        else:
            path.unlink()
        recorder.record("after")
        recorder.flush()
        assert "after" in path.read_text()

    def test_a_script_may_change_its_folder(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        recorder = Recorder("events.jsonl", replica=0, rank=0, attempt=1)
        (tmp_path / "data").mkdir()
        monkeypatch.chdir(tmp_path / "data")
        recorder.record("commit")
        recorder.flush()
        assert "commit" in (tmp_path / "events.jsonl").read_text()

    def test_a_script_tells_that_it_is_busy(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=3, rank=0, attempt=2)
        monkeypatch.setattr(telemetry, "recorder", lambda: recorder)
        with contextlib.suppress(OSError), telemetry.busy("checkpoint"):
            raise OSError("the disk is full")
        recorder.flush()
        events = [json.loads(line) for line in path.read_text().splitlines()]
        assert [(event["kind"], event["what"]) for event in events] == [("busy", "checkpoint"), ("busy", "")]

    def test_scripts_of_earlier_versions_find_these_functions(self) -> None:
        from launcher.train import tell

        assert (tell.busy, tell.metrics, tell.weights) == (telemetry.busy, telemetry.metrics, telemetry.weights)

    def test_torchfts_records_become_events(self, tmp_path: Path) -> None:
        path = tmp_path / "events.jsonl"
        recorder = Recorder(str(path), replica=3, rank=0, attempt=2)
        recorder.attach_to_torchft()

        extra = {"job_id": "j", "replica_id": "torchtitan_ft_3", "rank": 0, "quorum_id": 5}
        logging.getLogger("torchft_commits").info("", extra={**extra, "step": 9, "commit_result": False})
        recorder.flush()

        (event,) = [json.loads(line) for line in path.read_text().splitlines()]
        assert event["t"] > 0
        assert {k: event[k] for k in ("kind", "replica", "attempt", "step", "committed")} == {
            "kind": "commit",
            "replica": 3,
            "attempt": 2,
            "step": 9,
            "committed": False,
        }


def test_module_stubs_are_removed_after_a_failed_import() -> None:
    with pytest.raises(ImportError), stub_modules({"stubbed_package": None}):
        raise ImportError
    assert "stubbed_package" not in sys.modules
