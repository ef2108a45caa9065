"""Tests of the simulated GPU itself. The `gpus` fixture runs them in a process in which it is installed."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from typing import Any

import pytest
import torch

from tests.support.healing_groups import heal_all

GPU = torch.device("cuda", 0)


def test_simulated_gpu_gradients_equal_cpu_gradients() -> None:
    a = torch.randn(5, 4, device=GPU)
    b = torch.randn(4, 3, device=GPU, requires_grad=True)
    (a @ b).softmax(0).square().sum().backward()

    host = b.detach().cpu().requires_grad_()
    (a.cpu() @ host).softmax(0).square().sum().backward()
    assert b.grad is not None
    assert host.grad is not None
    assert b.grad.cpu().equal(host.grad)


def test_simulated_gpu_non_blocking_copy_is_stale_until_synchronized() -> None:
    pinned = torch.zeros(3, pin_memory=True)
    pinned.copy_(torch.ones(3, device=GPU), non_blocking=True)
    assert pinned.tolist() == [0, 0, 0]
    torch.accelerator.synchronize()
    assert pinned.tolist() == [1, 1, 1]


def test_simulated_gpu_non_blocking_copy_sees_later_write_to_pinned_source() -> None:
    pinned = torch.ones(3, pin_memory=True)
    on_gpu = pinned.to(GPU, non_blocking=True)
    pinned.zero_()
    assert on_gpu.tolist() == [0, 0, 0]


@pytest.mark.parametrize("waits", [False, True])
def test_simulated_gpu_side_stream_sees_update_only_after_waiting_for_event(waits: bool) -> None:
    tensor = torch.ones(3, device=GPU)
    torch.accelerator.synchronize()
    tensor.add_(1)

    side = torch.Stream(GPU)
    if waits:
        side.wait_event(torch.accelerator.current_stream().record_event())
    with side:
        copy = tensor.clone()
    side.synchronize()
    assert copy.tolist() == [1 + waits] * 3


@pytest.mark.parametrize("records_stream", [False, True])
def test_simulated_gpu_reuses_freed_memory_unless_record_stream_is_called(records_stream: bool) -> None:
    freed = torch.ones(100, device=GPU)
    torch.accelerator.synchronize()
    side = torch.Stream(GPU)
    with side:
        copy = freed.clone()
    if records_stream:
        freed.record_stream(side)

    del freed
    other = torch.zeros(100, device=GPU)
    torch.accelerator.current_stream().synchronize()
    side.synchronize()
    assert bool((copy == 1).all()) == records_stream
    assert not other.any()


@pytest.mark.parametrize("aborts", [False, True])
def test_unawaited_collective_overwrites_its_output_late_unless_the_group_was_aborted(aborts: bool) -> None:
    backend = torch.distributed.ProcessGroupNCCL(torch.distributed.HashStore(), 0, 1)
    received = torch.zeros(3, device=GPU)
    backend.alltoall_base(received, torch.ones(3, device=GPU), [3], [3])
    if aborts:
        backend.abort()

    received.fill_(2)
    torch.accelerator.current_stream().synchronize()
    torch.accelerator.synchronize()
    assert received.tolist() == [2 if aborts else 1] * 3


def test_mixing_cpu_and_simulated_gpu_tensors_raises() -> None:
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3, device=GPU) + torch.ones(3)


def test_new_thread_defaults_to_simulated_gpu_0() -> None:
    torch.accelerator.set_device_index(1)
    devices: list[int] = []
    thread = threading.Thread(target=lambda: devices.append(torch.cuda.current_device()))
    thread.start()
    thread.join()
    torch.accelerator.set_device_index(0)
    assert devices == [0]


def test_reading_simulated_gpu_memory_from_host_segfaults() -> None:
    code = "import ctypes, torch; ctypes.string_at(torch.ones(3, device='cuda').data_ptr(), 4)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -11
    assert ctypes.string_at(torch.ones(3).data_ptr(), 4)


@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("step", [0, 1], ids=["in place", "into a second copy"])
def test_heal_over_tcp_waits_for_kernels_that_other_streams_have_queued(make_groups: Any, step: int) -> None:
    groups = source, joiner = make_groups(3, step, device=GPU)
    source.state = [torch.empty(3000, device=GPU), torch.tensor(3.0)]
    joiner.state = [torch.empty(3000, device=GPU), torch.tensor(0.0)]

    def queue_kernel(group: Any) -> None:
        with torch.Stream(GPU):
            group.state[0].fill_(group.step)

    assert heal_all(groups, before=queue_kernel) == [None, None]
    assert [tensor.cpu().unique().tolist() for tensor in joiner.state] == [[3.0], [3.0]]
