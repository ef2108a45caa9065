"""Check that Llama 3.1 8B fits on this GPU, and measure its training speed.

One GPU is enough: it acts as rank 0 of eight, and torch's ``fake`` process group simulates the others. Shapes and
kernels match a real run, but the computed values are meaningless and are not checked.
"""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Iterator, Sequence

from benchmarks.gpu_check import machine as machines
from benchmarks.gpu_check.machine import Machine
from benchmarks.gpu_check.ranks import PRELOAD, SETTINGS
from launcher.node.launch_spec import gpu_env_defaults
from launcher.settings import Settings

#: Of a replica group.
RANKS = 8
#: Of a step. A group that trains alone computes all of them.
MICRO_BATCHES = 8
LARGE = ("--job.config_file=configs/llama3.1-8b.toml",)
SMALL = ("--job.config_file=configs/debug-cpu.toml", *machines.SMALL)
MORE = (
    "--checkpoint.no_enable",
    "--fault_tolerance.no_enable",
    f"--training.global_batch_size={RANKS * MICRO_BATCHES}",
)


def answers(machine: Machine) -> Iterator[str]:
    os.environ.update(SETTINGS, LOCAL_RANK="0", TFT_DEVICE=machine.device, **Settings().rank_env())
    if machine.device == "cuda":
        os.environ.update(gpu_env_defaults(os.environ, deterministic=False))
    importlib.import_module(PRELOAD)
    import torch

    try:
        seconds, tokens = learn(SMALL if machine.is_small else LARGE)
    except torch.OutOfMemoryError as error:
        yield f"- the 8B model does **NOT** fit on this GPU: {str(error).partition('.')[0]}. It fits in 80 GB"
        return

    speed = f"a micro-batch takes {seconds:.2f} s, or {tokens / seconds:,.0f} tokens/s per GPU"
    if machine.is_small:
        yield f"- a small model: {speed}"
        return
    most = torch.cuda.memory_stats()["reserved_bytes.all.peak"] / 2**30
    yield (
        f"- the 8B model fits on {RANKS} such GPUs: {most:.0f} of {machine.gpu_bytes / 2**30:.0f} GiB were needed; "
        f"{speed}"
    )


def learn(flags: Sequence[str]) -> tuple[float, int]:
    """Two steps with all their buffers.

    Returns:
        Seconds of a micro-batch in the second one, and its tokens.
    """
    import torch
    import torch.distributed as dist

    from launcher.train import reduction_tree, titan
    from launcher.train.gradients import GradientSum

    dist.init_process_group("fake", rank=0, world_size=RANKS)
    config = titan.load_config([*flags, *MORE])
    model = titan.TitanModel(config, 0)
    sums = GradientSum(model.parameters(), MICRO_BATCHES, exchange=None)  # type: ignore[arg-type]
    length = config.training.seq_len
    samples = torch.randint(model.model_args.vocab_size, (config.training.local_batch_size, length + 1))

    for _ in range(2):
        sums.start_step(reduction_tree.plan_layout(MICRO_BATCHES, 1), 0)
        began = time.perf_counter()
        for number in range(MICRO_BATCHES):
            sums.start_micro_batch(number)
            model.forward_backward(samples, length)
        if torch.accelerator.is_available():
            torch.accelerator.synchronize()
        seconds = (time.perf_counter() - began) / MICRO_BATCHES

        sums.finish()
        sums.assign_gradients()
        model.optimizer.step()
        model.optimizer.zero_grad()
    return seconds, samples.shape[0] * length
