"""A model that does not fit is refused at its start, with words on what to change."""

from __future__ import annotations

import math
import os
import resource
import types
from collections.abc import Sequence
from typing import Any

import pytest

from launcher.common.exit_causes import Cause
from tests.support.paths import REPOSITORY
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
LLAMA_8B = 8_030_261_248
GIB = 2**30


def config(
    *,
    saves: bool = True,
    rows: int = 1,
    mode: str = "selective",
    method: str | None = None,
    transport: str = "auto",
    dtype: str = "float32",
) -> Any:
    return types.SimpleNamespace(
        fault_tolerance=types.SimpleNamespace(enable=True, semi_sync_method=method, process_group=transport),
        checkpoint=types.SimpleNamespace(enable=saves),
        training=types.SimpleNamespace(local_batch_size=rows, dtype=dtype),
        activation_checkpoint=types.SimpleNamespace(mode=mode),
    )


def test_the_memory_that_a_node_needs_is_known() -> None:
    from launcher.train import memory

    one = memory.estimate_host_memory(LLAMA_8B, config(), ranks=8, nodes=1, on_gpu=True)
    assert sum(one.values()) / GIB == pytest.approx(98, abs=1)

    half = memory.estimate_host_memory(LLAMA_8B, config(), ranks=8, nodes=2, on_gpu=True)
    assert half["checkpoint staging"] == one["checkpoint staging"] / 2

    on_cpu = memory.estimate_host_memory(LLAMA_8B, config(saves=False), ranks=8, nodes=1, on_gpu=False)
    assert on_cpu["training state"] / LLAMA_8B == 28
    assert "checkpoint staging" not in on_cpu

    local_sgd, diloco = (
        sum(memory.estimate_host_memory(LLAMA_8B, config(method=method), ranks=8, nodes=1, on_gpu=True).values())
        for method in ("local_sgd", "diloco")
    )
    assert (diloco - local_sgd) / LLAMA_8B == 8


def test_the_documents_say_what_a_node_needs() -> None:
    from launcher.train import memory

    def needed(groups: int) -> int:
        """GB, as the documents round them."""
        needs = memory.estimate_host_memory(
            LLAMA_8B, config(), ranks=8, nodes=1, on_gpu=True, micro_batches=8, groups=groups
        )
        return math.ceil(sum(needs.values()) / 1e9)

    assert [needed(groups) for groups in (2, 3, 4, 8)] == [105, 140, 140, 105]
    text = (REPOSITORY / "docs" / "getting-started" / "installation.md").read_text()
    assert "105 GB" in text
    assert "140 GB" in text


def test_only_what_is_used_counts() -> None:
    """A node with enough memory must not be refused."""
    from launcher.train import memory
    from launcher.train.gradients import sum_dtype

    def needs(part: str, *, sums: str = "exact", count: int = 8, **said: Any) -> float:
        found = memory.estimate_host_memory(
            1 << 33, config(**said), ranks=8, nodes=1, on_gpu=True, micro_batches=count, groups=3, sums=sum_dtype(sums)
        )
        return found[part] / (1 << 33)

    exchange = "gradient exchange"
    assert needs(exchange) == 4, (
        "two of the three groups have two parts: one waits for the other one, and both travel then"
    )
    assert needs(exchange, sums="bfloat16") == 2
    assert needs(exchange, sums="float8") == 2, "pinned memory has a power of two"
    assert needs("sums of 8 or more micro-batches", sums="float8", count=16) == 2, "they wait as bfloat16"
    assert needs(exchange, method="diloco") == 8, "the groups share no step"
    with pytest.raises(KeyError):
        needs(exchange, method="diloco", transport="nccl")
    assert needs("checkpoint staging") == 12
    assert needs("checkpoint staging", dtype="bfloat16") == 6


def test_pinned_memory_counts_as_torch_takes_it() -> None:
    """Each rank has gradients of 4.5 GiB, and torch takes 8 for them."""
    from launcher.train import memory

    def exchange(on_gpu: bool) -> float:
        needs = memory.estimate_host_memory(
            9 << 30, config(), ranks=8, nodes=1, on_gpu=on_gpu, micro_batches=8, groups=3
        )
        return needs["gradient exchange"] / GIB

    assert exchange(on_gpu=True) == 8 * 8
    assert exchange(on_gpu=False) == 8 * 4.5


def test_sums_that_wait_in_host_memory_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """The largest steps need most: with 64 micro-batches, there are sums of 8, 16 and 32 of them."""
    import torch
    from torch import nn

    from launcher.train import gradients, memory

    def needed(micro_batches: int, groups: int) -> float:
        parameters = 1 << 33
        each = memory.estimate_host_memory(
            parameters, config(saves=False), ranks=8, nodes=1, on_gpu=True, micro_batches=micro_batches, groups=groups
        )
        return (sum(each.values()) - each["processes"]) / parameters

    assert [needed(count, 2) for count in (8, 16, 32, 64)] == [0, 4, 8, 12]
    assert needed(8, 3) == 4, "two of the three groups have two parts"

    weight = nn.Parameter(torch.zeros(100))
    made = []
    usual = gradients.allocate_host_buffers

    def count(like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        made.append(like)
        return usual(like)

    monkeypatch.setattr(gradients, "allocate_host_buffers", count)
    exchange: Any = types.SimpleNamespace(warm_up=lambda *_: None)
    gradients.GradientSum([weight], 64, exchange).warm_up(1)
    assert 4 * len(made) == needed(64, 1) - needed(8, 1)


def test_a_node_with_too_little_memory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    from launcher.train import memory

    monkeypatch.setattr(memory, "host_memory_limit", lambda: 64 * GIB)
    monkeypatch.setitem(os.environ, "LOCAL_WORLD_SIZE", "8")
    with pytest.raises(
        SystemExit, match=r"needs 98 GiB .* has 64 GiB; .*--nodes-per-replica.*--checkpoint.no-enable"
    ) as end:
        memory.require_host_memory(LLAMA_8B, config(), on_gpu=True, micro_batches=8)
    assert end.value.exit_info.cause is Cause.OUT_OF_MEMORY  # type: ignore[attr-defined]

    memory.require_host_memory(LLAMA_8B, config(saves=False), on_gpu=True, micro_batches=8)
    with pytest.raises(SystemExit, match=r"sums of 8 or more micro-batches 96.*larger --training.local_batch_size"):
        memory.require_host_memory(LLAMA_8B, config(saves=False), on_gpu=True, micro_batches=64)


def test_a_job_may_have_a_part_of_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    from launcher.train import memory

    def given(limit: int) -> int:
        monkeypatch.setattr(resource, "getrlimit", lambda kind: (limit, limit))
        return memory.host_memory_limit()

    whole = given(resource.RLIM_INFINITY)
    assert whole > GIB
    assert given(2 * whole) == whole
    assert given(GIB // 2) == GIB // 2


def test_the_memory_of_another_job_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """With --mem=0, Slurm leaves the variable as it was where `sbatch` was typed."""
    from launcher.train import memory

    monkeypatch.setenv("SLURM_MEM_PER_NODE", "16")
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    assert memory.host_memory_limit() > GIB


def test_a_model_that_is_too_large_for_its_gpu_says_what_to_do() -> None:
    import torch

    from launcher.train import memory

    advice = (
        r"does not fit in GPU memory.*; use more nodes .*activation_checkpoint.mode=full, or a smaller .*batch_size$"
    )
    with pytest.raises(SystemExit, match=advice) as end, memory.explain_gpu_oom(config(rows=2)):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    assert end.value.exit_info.cause is Cause.OUT_OF_MEMORY  # type: ignore[attr-defined]


def test_method_ddp_has_no_more_nodes_for_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """`submit` refuses --nodes-per-replica there."""
    import torch

    from launcher.train import memory

    monkeypatch.setenv("TFT_METHOD", "ddp")
    advice = r"in GPU memory( \(\d+ GiB\))?; use --method hsdp, or --activation_checkpoint.mode=full$"
    with pytest.raises(SystemExit, match=advice), memory.explain_gpu_oom(config()):
        raise torch.OutOfMemoryError


def test_a_step_without_enough_memory_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first micro-batch has fitted. Then NCCL has connected the replica groups, and has taken memory for it."""
    import torch

    from launcher.train import trainer
    from launcher.train.loop import Trainer
    from launcher.train.recorder import Recorder

    def run(self: Trainer) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")

    monkeypatch.setattr(Trainer, "__init__", lambda *details: None)
    monkeypatch.setattr(Trainer, "run", run)
    monkeypatch.setattr(Recorder, "attach_to_torchft", lambda self: None)  # other tests have recorders of their own
    monkeypatch.setattr(trainer, "load_torchtitan", lambda: None)

    monkeypatch.setattr("sys.argv", ["trainer", f"--job.config_file={CONFIG}"])
    monkeypatch.setenv("TFT_DEVICE", "cpu")
    monkeypatch.setenv("TFT_BEGUN", "0")
    monkeypatch.delenv("TFT_EVENTS", raising=False)
    with pytest.raises(SystemExit, match=r"does not fit in GPU memory.*; use more nodes"):
        trainer.main()


@pytest.mark.parametrize("sums", ["exact", "bfloat16", "float8"])
def test_batch_advice_states_the_host_memory_that_the_ranks_require(sums: str) -> None:
    from types import SimpleNamespace

    from launcher.data.batch_advice import Batch, host_buffer_bytes
    from launcher.train.gradients import sum_dtype
    from launcher.train.memory import estimate_host_memory

    config = SimpleNamespace(
        fault_tolerance=SimpleNamespace(enable=True, semi_sync_method=None),
        training=SimpleNamespace(dtype="float32"),
        checkpoint=SimpleNamespace(enable=False),
    )
    needs = estimate_host_memory(
        8 * 10**9, config, ranks=8, nodes=2, on_gpu=True, micro_batches=56, groups=8, sums=sum_dtype(sums)
    )
    buffers = host_buffer_bytes(8 * 10**9, sums, nodes=2, ranks_per_node=8, on_gpu=True)
    batch = Batch(micro_batches=56, micro_batch_samples=16, buffer_bytes=buffers)
    assert batch.host_bytes(8) == sum(needs.values()) - needs["processes"]
