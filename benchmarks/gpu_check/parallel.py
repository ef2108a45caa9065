"""Check that other kinds of parallelism produce the same losses as FSDP alone.

This is the only test of context parallelism with torch's own attention, for which torch has no sharding rule on CPUs.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks import arena
from benchmarks.gpu_check.machine import CONFIG, Machine
from benchmarks.gpu_check.ranks import both_groups, last_line
from launcher.node.launch_spec import gpu_env_defaults

#: Steps that are compared.
STEPS = 3
#: Seconds for them, in each way: ranks that hang must not cost the other ways.
PATIENCE = 80.0
#: Small, because ranks that share a GPU wait for it at each piece that NCCL sends.
MODEL = "debugmodel"
#: Part by which a loss or the norm of the gradients may differ. They are computed in bfloat16.
TOLERANCE = 0.01
PIPELINE, TENSOR = "--parallelism.pipeline_parallel_degree=2", "--parallelism.tensor_parallel_degree=2"
CONTEXT, EXPERT = "--parallelism.context_parallel_degree=2", "--parallelism.expert_parallel_degree=2"
#: What is compared with FSDP alone, of which model.
WAYS: Mapping[str, Sequence[str]] = {
    "context parallelism": [CONTEXT],
    "tensor parallelism": [TENSOR],
    "pipeline parallelism": [PIPELINE],
    "tensor and pipeline parallelism": [TENSOR, PIPELINE],
    "expert parallelism": [EXPERT],
}
#: A small model with experts.
EXPERTS = ("--model.name=llama4", "--model.flavor=debugmodel")
MetricLoggers = list[tuple[float, float]]


def answers(machine: Machine) -> Iterator[str]:
    ranks = max(2, machine.ranks)  # of half of the GPUs. They may share one
    usual: dict[Sequence[str], MetricLoggers] = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, flags in WAYS.items():
            needed = 2 * 2 ** len(flags)  # FSDP takes two
            if machine.is_small and CONTEXT in flags:
                yield f"- {name}: skipped: torch has no sharding rule for its attention on CPUs"
                continue
            if 2 * ranks < needed:
                yield f"- {name}: skipped: requires {needed} GPUs"
                continue

            model = EXPERTS if EXPERT in flags else ()
            start = f"{folder}/{len(model)}"
            try:
                if model not in usual:
                    usual[model] = learnt(machine, ranks, model, start)
                found = learnt(machine, ranks, [*model, *flags, *rows(flags)], start)
            except RuntimeError as error:
                yield f"- {name}: FAILED: {last_line(error)}"
                continue

            verdict = "MATCHES" if is_same(found, usual[model]) else "DIFFERS from"
            yield f"- {name} {verdict} FSDP alone: losses {losses(found)} versus {losses(usual[model])}"


def rows(flags: Sequence[str]) -> list[str]:
    """Ranks that share layers or tensors have the same samples. So each of them has more."""
    sharing = [flag for flag in flags if flag != EXPERT]
    return [f"--training.local_batch_size={2 ** len(sharing)}"]


def learnt(machine: Machine, ranks: int, flags: Sequence[str], start: str) -> MetricLoggers:
    """What all GPUs learn together, as one replica group."""
    env = gpu_env_defaults({}, deterministic=False) if machine.device == "cuda" else {}
    every = [*machine.flags(MODEL), *flags]
    seconds = PATIENCE * arena.patience_factor
    found = both_groups(machine, learn, every, start, env=env, ranks=ranks, is_one_job=True, seconds=seconds)
    figures: MetricLoggers = found[0][0]
    return figures


def is_same(found: MetricLoggers, expected: MetricLoggers) -> bool:
    pairs = [pair for one, other in zip(found, expected, strict=True) for pair in zip(one, other, strict=True)]
    return all(abs(value - other) <= TOLERANCE * abs(other) for value, other in pairs)


def losses(figures: MetricLoggers) -> str:
    return ", ".join(f"{loss:.4f}" for loss, _ in figures)


def learn(flags: list[str], start: str) -> MetricLoggers:
    """One rank. Returns the loss and the norm of the gradients at each step.

    Args:
        start: folder with the first weights. If it is not there, it is made.
    """
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp

    from launcher.train import titan
    from launcher.train.step_messages import one_hot_slot
    from launcher.train.validation import LOSS_SCALE

    config = titan.load_config([f"--job.config_file={CONFIG}", *flags])
    samples = int(os.environ["WORLD_SIZE"])
    model = titan.TitanModel(config, int(os.environ["LOCAL_RANK"]))
    if (Path(start) / ".metadata").exists():
        model.load(Path(start), weights_only=True)
    else:
        dcp.save(model.named_state(0, 0), checkpoint_id=start)

    found = []
    for step in range(STEPS):
        shape = samples, config.training.seq_len + 1
        rows = torch.randint(model.model_args.vocab_size, shape, generator=torch.Generator().manual_seed(step))
        loss = model.forward_backward(rows.chunk(model.dp_size)[model.dp_rank], samples * config.training.seq_len)
        total = (loss.double() * LOSS_SCALE).to(torch.int64).cpu()
        dist.all_reduce(total)

        parts = one_hot_slot(model.local_squared_norm(), dist.get_rank(), size=dist.get_world_size())
        dist.all_reduce(parts)
        length = model.clip_gradients(parts.tolist())
        model.set_learning_rate(step + 1)
        model.optimizer.step()
        model.optimizer.zero_grad()
        found.append((total.item() / LOSS_SCALE, length))
    return found
