"""Checks that compute a model's steps without a run: reproducibility and other kinds of parallelism."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from launcher.common.compiler import missing_compile_dependencies
from launcher.node.launch_spec import gpu_env_defaults
from launcher.tools.gpu_check.check_context import (
    DEBUG_CONFIG,
    DEBUG_MODEL,
    LLAMA_94M,
    TINY,
    CheckContext,
    Problem,
)
from launcher.tools.gpu_check.rank_pool import RankError, call_in_ranks
from launcher.tools.gpu_check.workloads.workload_types import GradientResult, LossAndNorm

DEBUG_CONFIG_FLAG = f"--job.config_file={DEBUG_CONFIG}"

# -- Reproducibility ---------------------------------------------------------------------

DETERMINISTIC = "--debug.deterministic"
ORDERED = "--debug.ordered_sums"
COMPILED = "--compile.enable"
NCCL_VARIABLES = ("NCCL_ALGO", "NCCL_PROTO")
INDUCTOR_VARIABLES = ("TORCHINDUCTOR_DETERMINISTIC",)
#: Number of times that each rank computes the same gradient.
REPETITIONS = {"cuda": 8, "cpu": 2}
#: Timeout for each variant. Compiling the model takes a minute.
VARIANT_TIMEOUT_SECONDS = 150.0


class Variant(NamedTuple):
    """One combination of flags and variables whose gradients are compared."""

    flags: tuple[str, ...]
    removed_variables: tuple[str, ...] = ()
    """Variables that `--debug.deterministic` normally sets, but that the ranks do not get."""
    is_shuffled: bool = False
    """Whether the second group has its GPUs in a different order, so that NCCL adds as it may on another node."""

    @property
    def min_ranks(self) -> int:
        """The smallest group with which the variant can differ. The sum of two numbers has no order."""
        if self.is_shuffled or self.removed_variables == NCCL_VARIABLES:
            return 3
        return 2 if ORDERED in self.flags else 1

    @property
    def needs_real_gpus(self) -> bool:
        return bool(self.removed_variables) or self.is_shuffled or COMPILED in self.flags

    def __str__(self) -> str:
        parts = [" ".join(self.flags) or "no flags"]
        if self.removed_variables:
            parts.append(f"without {' and '.join(self.removed_variables)}")
        if self.is_shuffled:
            parts.append("GPUs in a different order")
        return ", ".join(parts)


RECOMMENDED = Variant((DETERMINISTIC,))
SHUFFLED = Variant((DETERMINISTIC,), is_shuffled=True)
SHUFFLED_AND_ORDERED = Variant((DETERMINISTIC, ORDERED), is_shuffled=True)
VARIANTS = (
    RECOMMENDED,
    Variant(()),
    SHUFFLED,
    SHUFFLED_AND_ORDERED,
    Variant((DETERMINISTIC, ORDERED)),
    Variant((DETERMINISTIC,), NCCL_VARIABLES),
    Variant((DETERMINISTIC, COMPILED)),
    Variant((DETERMINISTIC, COMPILED), INDUCTOR_VARIABLES),
)


def check_gradients(context: CheckContext) -> Iterator[str]:
    """Check whether gradients are bitwise reproducible with each variant."""
    ranks = context.machine.ranks if context.request.device == "cuda" else 2
    missing = missing_compile_dependencies()
    groups_match: dict[Variant, bool] = {}
    yield "| setting | reproducible in one process | same in the other replica group | seconds |"
    yield "|---|---|---|---|"
    for variant in VARIANTS:
        if ranks < variant.min_ranks or (context.request.is_small and variant.needs_real_gpus):
            continue
        if missing and COMPILED in variant.flags:
            yield f"| {variant} | skipped: this node lacks {missing} | | |"
            continue
        try:
            first, second = _compute_gradients(context, variant, ranks)
        except RankError as error:
            yield Problem(f"| {variant} | **FAILED**: {error.summary} | | |")
            continue

        repeats = all(len(set(rank.hashes)) == 1 for rank in (*first, *second))
        groups_match[variant] = [rank.hashes for rank in first] == [rank.hashes for rank in second]
        answers = " | ".join("yes" if answer else "NO" for answer in (repeats, groups_match[variant]))
        yield f"| {variant} | {answers} | {max(rank.seconds for rank in (*first, *second)):.3f} |"

    yield ""
    if groups_match.get(RECOMMENDED):
        yield f"- with `{DETERMINISTIC}`, a failure does not change the result of a run"
    elif RECOMMENDED in groups_match:
        yield Problem(f"- even with `{DETERMINISTIC}`, a failure **changes** the last digits of the weights")
    yield f"- `{ORDERED}`: {ordered_sums_advice(groups_match.get(SHUFFLED), groups_match.get(SHUFFLED_AND_ORDERED))}"


def _compute_gradients(
    context: CheckContext, variant: Variant, ranks: int
) -> tuple[list[GradientResult], list[GradientResult]]:
    """Compute the same gradient in both groups."""
    device = context.request.device
    env: dict[str, str | None] = {}
    if device == "cuda":
        env.update(gpu_env_defaults(os.environ, deterministic=DETERMINISTIC in variant.flags))
    env.update(dict.fromkeys(variant.removed_variables))
    flags = [DEBUG_CONFIG_FLAG, *context.trainer_flags(LLAMA_94M, ranks), *variant.flags]
    function = partial(_repeat_gradient, flags, REPETITIONS[device])
    return call_in_ranks(
        context, function, ranks=ranks, seconds=VARIANT_TIMEOUT_SECONDS, env=env, is_shuffled=variant.is_shuffled
    )


def _repeat_gradient(flags: Sequence[str], repetitions: int) -> GradientResult:
    from launcher.tools.gpu_check.workloads.model_steps import repeat_gradient

    return repeat_gradient(flags, repetitions)


def ordered_sums_advice(matches_shuffled: bool | None, matches_with_ordered_sums: bool | None) -> str:
    """State whether FSDP must add in rank order. None means not tested."""
    if matches_shuffled is None:
        return "not tested, which requires six GPUs"
    if matches_shuffled:
        return "not needed"
    if matches_with_ordered_sums:
        return "NEEDED, if your nodes are not identical"
    return "does not help: another operation depends on the GPU order"


# -- Parallelism -------------------------------------------------------------------------

PIPELINE = "--parallelism.pipeline_parallel_degree=2"
TENSOR = "--parallelism.tensor_parallel_degree=2"
CONTEXT = "--parallelism.context_parallel_degree=2"
EXPERT = "--parallelism.expert_parallel_degree=2"
LAYOUTS = {
    "context parallelism": (CONTEXT,),
    "tensor parallelism": (TENSOR,),
    "pipeline parallelism": (PIPELINE,),
    "tensor and pipeline parallelism": (TENSOR, PIPELINE),
    "expert parallelism": (EXPERT,),
}
#: A small model with experts.
EXPERT_MODEL_FLAGS = ("--model.name=llama4", "--model.flavor=debugmodel")
COMPARED_STEPS = 3
LAYOUT_TIMEOUT_SECONDS = 80.0
#: Relative tolerance for losses and gradient norms, which are computed in bfloat16.
TOLERANCE = 0.01


def check_parallel(context: CheckContext) -> Iterator[str]:
    """Check that other kinds of parallelism give the same losses as FSDP alone.

    This is the only test of context parallelism with torch's own attention, which has no sharding rule on CPUs.
    """
    machine = context.machine
    ranks = machine.ranks if machine.is_exclusive else max(2, machine.ranks)  # Otherwise, ranks may share a GPU.
    baselines: dict[bool, list[LossAndNorm]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, flags in LAYOUTS.items():
            needed = 2 * 2 ** len(flags)  # FSDP needs two ranks in addition.
            if context.request.is_small and CONTEXT in flags:
                yield f"- {name}: skipped: torch has no sharding rule for its attention on CPUs"
                continue
            if 2 * ranks < needed:
                yield f"- {name}: skipped: requires {needed} GPUs"
                continue

            has_experts = EXPERT in flags
            train = partial(_train_layout, context, ranks, Path(folder, str(has_experts)), has_experts)
            # Ranks that divide a layer or tensor process the same samples, so each of them needs more.
            batch_flag = f"--training.local_batch_size={1 if has_experts else 2 ** len(flags)}"
            try:
                if has_experts not in baselines:
                    baselines[has_experts] = train([])
                actual, expected = train([*flags, batch_flag]), baselines[has_experts]
            except RankError as error:
                yield Problem(f"- {name}: **FAILED**: {error.summary}")
                continue

            losses = f"losses {_format_losses(actual)} versus {_format_losses(expected)}"
            if steps_match(actual, expected):
                yield f"- {name} MATCHES FSDP alone: {losses}"
            else:
                yield Problem(f"- {name} **DIFFERS** from FSDP alone: {losses}")


def _train_layout(
    context: CheckContext, ranks: int, initial_weights: Path, has_experts: bool, layout_flags: Sequence[str]
) -> list[LossAndNorm]:
    """Train a small model in one job with ``2 * ranks`` ranks."""
    flags = context.trainer_flags(DEBUG_MODEL, ranks)
    if has_experts:  # Custom sizes apply only to llama3.
        flags = [*(flag for flag in flags if flag not in TINY.flags), *EXPERT_MODEL_FLAGS]
    function = partial(_train_steps, [DEBUG_CONFIG_FLAG, *flags, *layout_flags], initial_weights)
    first, _ = call_in_ranks(context, function, ranks=ranks, seconds=LAYOUT_TIMEOUT_SECONDS, env={}, is_one_job=True)
    return first[0]


def _train_steps(flags: Sequence[str], initial_weights: Path) -> list[LossAndNorm]:
    from launcher.tools.gpu_check.workloads.model_steps import train_steps

    return train_steps(flags, COMPARED_STEPS, initial_weights)


def steps_match(actual: Sequence[LossAndNorm], expected: Sequence[LossAndNorm]) -> bool:
    pairs = (pair for steps in zip(actual, expected, strict=True) for pair in zip(*steps, strict=True))
    return all(abs(value - reference) <= TOLERANCE * abs(reference) for value, reference in pairs)


def _format_losses(steps: Sequence[LossAndNorm]) -> str:
    return ", ".join(f"{step.loss:.4f}" for step in steps)
