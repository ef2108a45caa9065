"""Compare the trainer's failure-free step time with that of torchtitan's own trainers.

    python benchmarks/overhead.py [--rounds 10] [--steps 2] [--device cuda] [--keep MACHINE]

All trainers use the same model, data and batches. On CPUs, each replica group has two ranks; on GPUs, there is one
group with one rank per GPU. All trainers stay up and alternate every few steps, so background load affects them all,
and the result is the ratio between adjacent turns. The ranks log to ``outputs/overhead.log``.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.arena import REPOSITORY, keep
from launcher.data.assets import debug
from launcher.node.launch_spec import gpu_env_defaults
from launcher.settings import Settings

#: Name, replica groups, and what the ranks run (overhead_rank.py). The others with as many groups are
#: compared with torchtitan's.
TRAININGS = (
    ("torchtitan with torchft", 2, "torchtitan.experiments.ft.train.FTTrainer"),
    ("this kit", 2, "kit"),
    ("torchtitan", 1, "torchtitan.train.Trainer"),
    ("this kit", 1, "kit"),
)
ALONE = TRAININGS[2:]
RANKS, SEQ_LEN, SAMPLES = 2, 256, 4
FLAGS = [
    "--job.config_file=configs/debug-cpu.toml",
    "--training.steps=1000000",
    "--metrics.log_freq=10",
    "--fault_tolerance.process_group_timeout_ms=100000",
    "--fault_tolerance.process_group=gloo",  # torchtitan does not know the choice of this kit
]
ON_GPU = ("--experimental.custom_import=benchmarks.llamas", "--training.mixed_precision_param=bfloat16")
SEQ_LEN_ON_GPU = 2048
LOG = REPOSITORY / "outputs" / "overhead.log"
#: Of every rank.
SETTINGS = {"OMP_NUM_THREADS": "1", "TFT_BEGUN": "0", "RUST_LOG": "warn", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
Trainer = tuple[str, int, str]
Turn = tuple[float, float]
"""Seconds of a step, and seconds of processor time of all ranks in it."""


class Training(NamedTuple):
    """What all trainers do."""

    ranks: int = RANKS
    """Of each replica group."""
    seq_len: int = SEQ_LEN
    more: tuple[str, ...] = ()
    """More flags of torchtitan."""

    @property
    def samples(self) -> int:
        """Of each step: one micro-batch for each of two replica groups."""
        return 2 * SAMPLES * self.ranks

    @property
    def flags(self) -> list[str]:
        return [
            *FLAGS,
            f"--training.seq_len={self.seq_len}",
            f"--training.local_batch_size={SAMPLES}",
            f"--training.global_batch_size={self.samples}",
            *self.more,
        ]

    @classmethod
    def on_gpus(cls, count: int, model: str = "500M") -> Training:
        return cls(count, SEQ_LEN_ON_GPU, (*ON_GPU, f"--model.flavor={model}"))


@contextlib.contextmanager
def trainer(training: Training, groups: int, kind: str) -> Iterator[Callable[[int], Turn]]:
    """Ranks that wait for their turns; gives what lets them take so many steps."""
    from torchft._torchft import LighthouseServer

    from benchmarks import overhead_rank

    lighthouse = LighthouseServer("127.0.0.1:0", min_replicas=groups, join_timeout_ms=100)
    flags = training.flags
    if groups > 1:
        flags += ["--fault_tolerance.enable", f"--fault_tolerance.group_size={groups}"]
        flags += ["--checkpoint.no-enable-ft-dataloader-checkpoints"]

    ranks = []
    with contextlib.ExitStack() as stack:
        stack.callback(lighthouse.shutdown)
        for group in range(groups):
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]

            for rank in range(training.ranks):
                env = {
                    "REPLICA_GROUP_ID": str(group),
                    "RANK": str(rank),
                    "LOCAL_RANK": str(rank),
                    "WORLD_SIZE": str(training.ranks),
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": str(port),
                    "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{lighthouse.address().split(':')[-1]}",
                    "NUM_REPLICA_GROUPS": str(groups),
                }

                mine, theirs = multiprocessing.Pipe()
                replica = f"--fault_tolerance.replica_id={group}"
                process = multiprocessing.get_context("forkserver").Process(
                    target=overhead_rank.run, args=(theirs, str(LOG), kind, env, [*flags, replica])
                )
                process.start()
                stack.callback(process.join)
                stack.callback(process.kill)
                theirs.close()
                ranks.append(mine)

        def take(steps: int) -> Turn:
            for rank in ranks:
                rank.send(steps)
            told = [rank.recv() for rank in ranks]
            return max(wall for wall, _ in told), sum(cpu for _, cpu in told)

        yield take


def measure(device: str, training: Training, trainers: Sequence[Trainer], rounds: int, steps: int) -> list[list[Turn]]:
    """Let the trainers take turns of so many steps."""
    os.environ.update(Settings().rank_env(), **SETTINGS, TFT_DEVICE=device)
    if device == "cuda":
        os.environ.update(gpu_env_defaults(os.environ, deterministic=False))
    debug.build_debug_corpus(LOG.parent)
    LOG.unlink(missing_ok=True)
    multiprocessing.set_forkserver_preload(["benchmarks.overhead_rank"])

    found: list[list[Turn]] = []
    with contextlib.ExitStack() as stack:
        takes = [stack.enter_context(trainer(training, groups, kind)) for _, groups, kind in trainers]
        for number in range(rounds + 1):
            turns = [take(steps) for take in takes]
            print(*(f"{wall:.2f} s" for wall, _ in turns), flush=True)
            if number:  # the first steps do not count
                found.append(turns)
    return found


def report(training: Training, trainers: Sequence[Trainer], rounds: list[list[Turn]], steps: int) -> str:
    """Medians of each trainer, and of its ratios to the neighbour of torchtitan, with their ranges."""
    lines = ["| replica groups | trainer | step (s) | CPU (s) | time ratio | CPU ratio | tokens/s |", "|---" * 7 + "|"]
    noise = 0.0
    for number, (name, groups, _) in enumerate(trainers):
        first = [one[1] for one in trainers].index(groups)
        wall, cpu = (median(turns[number][what] for turns in rounds) for what in (0, 1))
        cells = []
        for what in (0, 1):
            ratios = sorted(turns[number][what] / turns[first][what] for turns in rounds)
            cells.append(
                f"{median(ratios):.3f}" + (f" ({ratios[0]:.2f} to {ratios[-1]:.2f})" if number != first else "")
            )
            noise = max(noise, (ratios[-2] - ratios[1]) / 2)

        tokens = training.samples * training.seq_len / wall
        lines.append(f"| {groups} | {name} | {wall:.2f} | {cpu:.2f} | {cells[0]} | {cells[1]} | {tokens:,.0f} |")
    turns = f"Medians of {len(rounds)} turns of {steps} steps, with ranges. Ratios are relative to torchtitan."
    return "\n".join([*lines, "", f"{turns} Differences below {100 * noise:.0f} % are within the noise."])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--steps", type=int, default=2, help="steps per turn")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cpu")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    os.chdir(REPOSITORY)
    on_gpu = options.device == "cuda"
    training = Training.on_gpus(1) if on_gpu else Training()
    trainers = ALONE if on_gpu else TRAININGS

    rounds = measure(options.device, training, trainers, options.rounds, options.steps)
    text = report(training, trainers, rounds, options.steps)
    print(text)
    keep("overhead", options.keep, {"trainings": trainers, "rounds": rounds}, text)


if __name__ == "__main__":
    main()
