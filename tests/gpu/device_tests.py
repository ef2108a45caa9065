"""Tests of the simulated GPU itself. The `gpus` fixture runs them in a process in which it is installed."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from datetime import timedelta
from typing import Any

import pytest
import torch

from launcher.common.protocol.rank_settings import RankSettings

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


def test_healed_state_is_intact_when_received_on_side_stream() -> None:
    """torchft receives the state on a separate stream, on which the reused memory may still have pending writes."""
    from launcher.train.membership.heal_transport import HealTransport

    timeout = timedelta(seconds=10)
    sender, receiver = (HealTransport("127.0.0.1", RankSettings()) for _ in range(2))
    state = [torch.arange(300_000.0, device=GPU), torch.full((7, 5), 2.0, device=GPU)]
    sender.send_checkpoint([1], 3, {"shards": state}, timeout)

    stream = torch.Stream(GPU)
    with stream:
        freed: Any = [torch.empty_like(tensor).fill_(5.0) for tensor in state]
        del freed
        received = receiver.recv_checkpoint(0, sender.metadata(), 3, timeout)["shards"]
        arrived = stream.record_event()

    torch.accelerator.current_stream().wait_event(arrived)
    assert [bool(actual.equal(expected)) for actual, expected in zip(received, state, strict=True)] == [True, True]


def test_in_place_heal_waits_for_queued_kernels_that_write_its_destination() -> None:
    from launcher.train.membership.heal_transport import HealTransport

    timeout = timedelta(seconds=10)
    state, destination = torch.arange(300_000.0, device=GPU), torch.empty(300_000, device=GPU)
    sender, receiver = (
        HealTransport("127.0.0.1", RankSettings()),
        HealTransport("127.0.0.1", RankSettings(), disposable_state=lambda: [destination]),
    )
    sender.send_checkpoint([1], 3, [state], timeout)

    destination.fill_(5.0)  # Still queued on the default stream when the transfer starts.
    with torch.Stream(GPU):
        receiver.recv_checkpoint(0, sender.metadata(), 3, timeout)
    assert destination.equal(state)
