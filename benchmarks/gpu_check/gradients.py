"""Check whether a step's gradient is bitwise reproducible, with and without each setting."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import NamedTuple

from benchmarks import arena
from benchmarks.gpu_check.machine import CONFIG, Machine
from benchmarks.gpu_check.ranks import both_groups, last_line
from launcher.node.launch_spec import gpu_env_defaults
from launcher.tools.probe import missing_compile_dependencies

#: How often each rank computes the same gradient.
TIMES = {"cuda": 8, "cpu": 2}
#: Seconds for one setting: a rank that hangs must not cost the others. To compile the model takes a minute.
PATIENCE = 150.0
DETERMINISTIC, ORDERED, COMPILED = "--debug.deterministic", "--debug.ordered_sums", "--compile.enable"
#: Ranks of a group on a CPU. The first number with which an order matters would take long.
CPU_RANKS = 2


class Setting(NamedTuple):
    """What is tried."""

    flags: tuple[str, ...]
    without: tuple[str, ...] = ()
    """Variables that the kit sets, and that are left out."""
    is_shuffled: bool = False
    """Whether the second group has its GPUs in a different order. NCCL then adds in another order, as it may on another
    node."""

    @property
    def needed_ranks(self) -> int:
        """Of each group. To add two numbers has no order."""
        return 3 if self.is_shuffled or self.without == OF_NCCL else 2 if ORDERED in self.flags else 1

    def __str__(self) -> str:
        words = [" ".join(self.flags) or "no flags"]
        if self.without:
            words.append(f"without {' and '.join(self.without)}")
        if self.is_shuffled:
            words.append("GPUs in a different order")
        return ", ".join(words)


OF_NCCL, OF_INDUCTOR = ("NCCL_ALGO", "NCCL_PROTO"), ("TORCHINDUCTOR_DETERMINISTIC",)
SHUFFLED = Setting((DETERMINISTIC,), is_shuffled=True)
SHUFFLED_AND_ORDERED = Setting((DETERMINISTIC, ORDERED), is_shuffled=True)
SETTINGS = (
    Setting((DETERMINISTIC,)),
    Setting(()),
    SHUFFLED,
    SHUFFLED_AND_ORDERED,
    Setting((DETERMINISTIC, ORDERED)),
    Setting((DETERMINISTIC,), OF_NCCL),
    Setting((DETERMINISTIC, COMPILED)),
    Setting((DETERMINISTIC, COMPILED), OF_INDUCTOR),
)


def answers(machine: Machine) -> Iterator[str]:
    on_gpu = machine.device == "cuda"
    ranks = machine.ranks if on_gpu else CPU_RANKS
    is_same = {}

    missing = missing_compile_dependencies()
    yield "| setting | reproducible in one process | same in the other replica group | seconds |"
    yield "|---|---|---|---|"
    for setting in SETTINGS:
        if ranks < setting.needed_ranks or not (not machine.is_small or is_for_small(setting)):
            continue
        if missing and COMPILED in setting.flags:
            yield f"| {setting} | skipped: this node lacks {missing} | | |"
            continue

        env = gpu_env_defaults({}, deterministic=DETERMINISTIC in setting.flags) if on_gpu else {}
        flags = [*machine.flags("94M", ranks), *setting.flags]
        try:
            found = both_groups(
                machine,
                compute,
                flags,
                env=env,
                without=setting.without,
                ranks=ranks,
                is_shuffled=setting.is_shuffled,
                seconds=PATIENCE * arena.patience_factor,
            )
        except RuntimeError as error:
            yield f"| {setting} | FAILED: {last_line(error)} | | |"
            continue

        digests = [[seen for seen, _ in group] for group in found]
        repeats = all(len(set(rank)) == 1 for group in digests for rank in group)
        is_same[setting] = digests[0] == digests[1]
        seconds = max(seconds for group in found for _, seconds in group)
        yield f"| {setting} | {yes(repeats)} | {yes(is_same[setting])} | {seconds:.3f} |"

    yield ""
    if is_same.get(SETTINGS[0]):
        yield f"- with `{DETERMINISTIC}`, a failure does not change the result of a run"
    else:
        yield (
            f"- even with `{DETERMINISTIC}`, a failure **changes** the last digits of the weights: please open an issue"
        )
    yield f"- `{ORDERED}`: {need_of_order(is_same.get(SHUFFLED), is_same.get(SHUFFLED_AND_ORDERED))}"


def is_for_small(setting: Setting) -> bool:
    return not (setting.without or setting.is_shuffled or COMPILED in setting.flags)


def need_of_order(is_same: bool | None, is_same_with_it: bool | None) -> str:
    """Whether FSDP must add in the order of the ranks.

    Args:
        is_same: whether gradients are the same if NCCL has the GPUs in a different order; None: that is not known.
        is_same_with_it: the same, if FSDP adds in the order of the ranks.
    """
    if is_same is None:
        return "this machine cannot tell whether it is needed; that requires six GPUs"
    if is_same:
        return "not needed"
    return (
        "NEEDED, if your nodes are not identical"
        if is_same_with_it
        else "does not help: another operation depends on the GPU order"
    )


def yes(is_so: bool) -> str:
    return "yes" if is_so else "NO"


def compute(flags: list[str]) -> tuple[list[str], float]:
    """One rank. Returns a hash of each gradient, and the seconds that one takes."""
    import torch
    import torch._inductor.config

    from launcher.train import titan
    from launcher.train.weight_hash import weight_hash

    # It was read when the imports were made.
    torch._inductor.config.deterministic = os.environ.get("TORCHINDUCTOR_DETERMINISTIC") == "1"

    config = titan.load_config([f"--job.config_file={CONFIG}", *flags])
    model = titan.TitanModel(config, int(os.environ["LOCAL_RANK"]))
    shape = config.training.local_batch_size, config.training.seq_len + 1
    rows = torch.randint(model.model_args.vocab_size, shape, generator=torch.Generator().manual_seed(model.dp_rank))

    found = []
    took = []
    for _ in range(TIMES[model.device.type]):
        began = time.perf_counter()
        model.forward_backward(rows, config.training.seq_len)
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        if torch.accelerator.is_available():
            torch.accelerator.synchronize()
        took.append(time.perf_counter() - began)

        found.append(weight_hash(gradients))
        model.optimizer.zero_grad()
    return found, sorted(took)[len(took) // 2]
