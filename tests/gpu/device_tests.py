"""What the simulated GPU does. `test_gpu.py` runs this in a process whose torch has it."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from datetime import timedelta
from typing import Any

import pytest
import torch

GPU = torch.device("cuda", 0)


def test_it_computes_as_the_cpu() -> None:
    a = torch.randn(5, 4, device=GPU)
    b = torch.randn(4, 3, device=GPU, requires_grad=True)
    (a @ b).softmax(0).square().sum().backward()

    host = b.detach().cpu().requires_grad_()
    (a.cpu() @ host).softmax(0).square().sum().backward()
    assert b.grad is not None
    assert host.grad is not None
    assert b.grad.cpu().equal(host.grad)


def test_who_does_not_wait_for_a_copy_gets_old_numbers() -> None:
    pinned = torch.zeros(3, pin_memory=True)
    pinned.copy_(torch.ones(3, device=GPU), non_blocking=True)
    assert pinned.tolist() == [0, 0, 0]
    torch.accelerator.synchronize()
    assert pinned.tolist() == [1, 1, 1]


def test_who_changes_memory_too_early_changes_its_copy() -> None:
    pinned = torch.ones(3, pin_memory=True)
    there = pinned.to(GPU, non_blocking=True)
    pinned.zero_()
    assert there.tolist() == [0, 0, 0]


@pytest.mark.parametrize("waits", [False, True])
def test_streams_do_not_wait_by_themselves(waits: bool) -> None:
    made = torch.ones(3, device=GPU)
    torch.accelerator.synchronize()
    made.add_(1)

    side = torch.Stream(GPU)
    if waits:
        side.wait_event(torch.accelerator.current_stream().record_event())
    with side:
        copy = made.clone()
    side.synchronize()
    assert copy.tolist() == [1 + waits] * 3


@pytest.mark.parametrize("says_so", [False, True])
def test_freed_memory_is_used_again_unless_another_stream_said_that_it_needs_it(says_so: bool) -> None:
    one = torch.ones(100, device=GPU)
    torch.accelerator.synchronize()
    side = torch.Stream(GPU)
    with side:
        copy = one.clone()
    if says_so:
        one.record_stream(side)

    del one
    other = torch.zeros(100, device=GPU)
    torch.accelerator.current_stream().synchronize()
    side.synchronize()
    assert bool((copy == 1).all()) == says_so
    assert not other.any()


def test_tensors_must_be_on_one_device() -> None:
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3, device=GPU) + torch.ones(3)


def test_a_new_thread_uses_gpu_0() -> None:
    torch.accelerator.set_device_index(1)
    found: list[int] = []
    thread = threading.Thread(target=lambda: found.append(torch.cuda.current_device()))
    thread.start()
    thread.join()
    torch.accelerator.set_device_index(0)
    assert found == [0]


def test_the_host_cannot_read_its_memory() -> None:
    code = "import ctypes, torch; ctypes.string_at(torch.ones(3, device='cuda').data_ptr(), 4)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -11
    assert ctypes.string_at(torch.ones(3).data_ptr(), 4)


def test_a_state_arrives_whole_at_a_group_that_heals() -> None:
    """torchft receives it in a stream of its own. There, the memory for it may still be in use."""
    from launcher.train.healing import HealTransport

    patience = timedelta(seconds=10)
    sender, receiver = (HealTransport("127.0.0.1") for _ in range(2))
    state = [torch.arange(300_000.0, device=GPU), torch.full((7, 5), 2.0, device=GPU)]
    sender.send_checkpoint([1], 3, {"shards": state}, patience)

    stream = torch.Stream(GPU)
    with stream:
        before: Any = [torch.empty_like(tensor).fill_(5.0) for tensor in state]
        del before
        found = receiver.recv_checkpoint(0, sender.metadata(), 3, patience)["shards"]
        arrived = stream.record_event()

    torch.accelerator.current_stream().wait_event(arrived)
    assert [bool(one.equal(other)) for one, other in zip(found, state, strict=True)] == [True, True]


def test_a_heal_in_place_waits_for_earlier_kernels() -> None:
    from launcher.train.healing import HealTransport

    patience = timedelta(seconds=10)
    state, own = torch.arange(300_000.0, device=GPU), torch.empty(300_000, device=GPU)
    sender, receiver = HealTransport("127.0.0.1"), HealTransport("127.0.0.1", disposable_state=lambda: [own])
    sender.send_checkpoint([1], 3, [state], patience)

    own.fill_(5.0)  # Still queued on the default stream when the transfer starts.
    with torch.Stream(GPU):
        receiver.recv_checkpoint(0, sender.metadata(), 3, patience)
    assert own.equal(state)
