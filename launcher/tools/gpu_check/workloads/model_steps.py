"""Train a torchtitan model for a few steps on random tokens, outside a run. ``flags`` are torchtitan's flags.

Import `warm_imports.py` before this module, because torchtitan detects the device when it is imported.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch._inductor import config as inductor_config

from launcher.common.protocol.rank_settings import RankSettings
from launcher.data.step_layout import plan_layout
from launcher.tools.gpu_check.workloads.workload_types import GradientResult, GradientSample, LossAndNorm, SpeedResult
from launcher.train import titan
from launcher.train.gradients.gradient_sum import GradientSum
from launcher.train.gradients.ordered_fsdp import OrderedReduceScatter
from launcher.train.gradients.shards import local_shard
from launcher.train.gradients.weight_hash import weight_hash
from launcher.train.models.replica_model import canonical_name, fsdp_modules
from launcher.train.quorum.step_messages import one_hot_slot
from launcher.train.step.validation import LOSS_SCALE
from launcher.train.titan.model_rules import peak_tokens_per_second

#: Number of values in a `GradientSample`.
SAMPLE_VALUES = 2048
#: Number of steps whose mean time is reported. One step before them allocates memory.
TIMED_STEPS = 2


class _SumOfAllShards(OrderedReduceScatter):
    """Adds the other ranks' parts of a gradient to this rank's part. The fake process group would discard them."""

    def __call__(self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, *_: object, **__: object) -> None:
        torch.sum(input_tensor.view(-1, len(output_tensor)), dim=0, out=output_tensor)


def measure_speed(flags: Sequence[str], ranks: int, micro_batches: int, *, is_reference: bool) -> SpeedResult | None:
    """Time the share of one of two groups as rank 0 of ``ranks``, or return None if the GPU is too small.

    torch's ``fake`` process group simulates the other ranks. Shapes and kernels match a real run. The values do
    not, but they are comparable between configs with the same model and seed.

    Args:
        is_reference: True to gather the weights for each pass, as torchtitan does.
    """
    dist.init_process_group("fake", rank=0, world_size=ranks)
    config = titan.load_config(flags)
    inductor_config.deterministic = config.debug.deterministic
    shape = micro_batches // 2, config.training.local_batch_size, config.training.seq_len + 1
    try:
        model = titan.TitanModel(config, 0, RankSettings.from_env())
        for unit in fsdp_modules(model.module):
            unit.set_custom_reduce_scatter(_SumOfAllShards())
        sums = GradientSum(model.parameters(), micro_batches, exchange=None, groups=2)  # type: ignore[arg-type]
        samples = torch.randint(model.model_args.vocab_size, shape, generator=torch.Generator().manual_seed(0))

        _compute_gradients(model, sums, samples)  # This compiles the model.
        gradients = _sample_gradients(model)
        model.optimizer.zero_grad()
        if not is_reference:
            model.use_spare_memory()
        _, *durations = (_time_step(model, sums, samples) for _ in range(1 + TIMED_STEPS))
    except torch.OutOfMemoryError:
        return None

    tokens_per_second = samples[..., 1:].numel() / mean(durations)
    if model.device.type != "cuda":
        return SpeedResult(tokens_per_second, mfu=0.0, peak_bytes=0, gradients=gradients)
    return SpeedResult(
        tokens_per_second,
        mfu=tokens_per_second / peak_tokens_per_second(model, torch.cuda.get_device_name()),
        peak_bytes=torch.cuda.memory_stats().get("reserved_bytes.all.peak", 0),
        gradients=gradients,
    )


def _compute_gradients(model: titan.TitanModel, sums: GradientSum, samples: torch.Tensor) -> None:
    sums.start_step(plan_layout(len(samples), 1), 0)
    with model.gathered_weights.keep():
        for index, micro_batch in enumerate(samples):
            sums.start_micro_batch(index)
            model.forward_backward(micro_batch, samples[..., 1:].numel())
    sums.finish()
    sums.assign_gradients()


def _time_step(model: titan.TitanModel, sums: GradientSum, samples: torch.Tensor) -> float:
    _wait_for_device()
    start = time.perf_counter()
    _compute_gradients(model, sums, samples)
    model.prepare_update(sums.buffers)
    norm = model.clip_gradients([model.local_squared_norm().item()])
    model.optimizer.step()
    model.release_prepared_update()
    model.optimizer.zero_grad()
    _wait_for_device()
    if not math.isfinite(norm):  # A GPU multiplies NaN about 20% faster, because that takes less power.
        raise FloatingPointError(f"the gradient's norm is {norm}")
    return time.perf_counter() - start


def _sample_gradients(model: titan.TitanModel) -> dict[str, GradientSample]:
    """Add each element to one value with a random sign, which approximately preserves distances between gradients."""
    bits = torch.randint(2, (SAMPLE_VALUES, SAMPLE_VALUES), generator=torch.Generator().manual_seed(0))
    signs = (2.0 * bits - 1).to(model.device)
    samples = {}
    for part in model.parts:
        for name, weight in part.named_parameters():
            gradient = local_shard(weight.grad).flatten()
            rows = torch.nn.functional.pad(gradient, (0, -len(gradient) % SAMPLE_VALUES)).view(-1, SAMPLE_VALUES)
            sums = [(block * signs[: len(block)]).sum(dim=0) for block in rows.split(len(signs))]
            samples[canonical_name(name)] = GradientSample(gradient.norm().item(), torch.stack(sums).sum(0).tolist())
    return samples


def repeat_gradient(flags: Sequence[str], repetitions: int) -> GradientResult:
    """Compute the gradient of one micro-batch repeatedly, and hash each result."""
    # Inductor read the variable before this rank was forked.
    inductor_config.deterministic = os.environ.get("TORCHINDUCTOR_DETERMINISTIC") == "1"

    config = titan.load_config(flags)
    model = titan.TitanModel(config, int(os.environ["LOCAL_RANK"]), RankSettings.from_env())
    shape = config.training.local_batch_size, config.training.seq_len + 1
    samples = torch.randint(model.model_args.vocab_size, shape, generator=torch.Generator().manual_seed(model.dp_rank))

    hashes, durations = [], []
    for _ in range(repetitions):
        start = time.perf_counter()
        model.forward_backward(samples, config.training.seq_len)
        _wait_for_device()
        durations.append(time.perf_counter() - start)

        hashes.append(weight_hash([weight.grad for weight in model.parameters() if weight.grad is not None]))
        model.optimizer.zero_grad()
    return GradientResult(hashes, median(durations))


def train_steps(flags: Sequence[str], steps: int, initial_weights: Path) -> list[LossAndNorm]:
    """Train from ``initial_weights``, which is saved first if it is missing."""
    config = titan.load_config(flags)
    model = titan.TitanModel(config, int(os.environ["LOCAL_RANK"]), RankSettings.from_env())
    if (initial_weights / ".metadata").exists():
        model.load(initial_weights, weights_only=True)
    else:
        dcp.save(model.named_state(0, 0), checkpoint_id=initial_weights)

    ranks, length = dist.get_world_size(), config.training.seq_len
    results = []
    for step in range(steps):
        generator = torch.Generator().manual_seed(step)
        samples = torch.randint(model.model_args.vocab_size, (ranks, length + 1), generator=generator)
        loss = model.forward_backward(samples.chunk(model.dp_size)[model.dp_rank], ranks * length)
        scaled_loss = (loss.double() * LOSS_SCALE).to(torch.int64).cpu()
        dist.all_reduce(scaled_loss)

        squared_norms = torch.tensor(
            one_hot_slot(model.local_squared_norm().item(), dist.get_rank(), size=ranks), dtype=torch.float64
        )
        dist.all_reduce(squared_norms)
        norm = model.clip_gradients(squared_norms.tolist())
        model.set_learning_rate(step + 1)
        model.optimizer.step()
        model.optimizer.zero_grad()
        results.append(LossAndNorm(scaled_loss.item() / LOSS_SCALE, norm))
    return results


def _wait_for_device() -> None:
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
