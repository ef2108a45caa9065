"""Run torchtitan 0.2.2's own trainer on CPUs, and record a hash of each rank's weights after every step.

The hashes go to ``weights-<group>-<rank>`` in the output directory. Each group crashes once before step CRASH_AT.
"""

import os
import signal
import time
from pathlib import Path

from benchmarks import titan_on_cpu

titan_on_cpu.hide_gpus()
titan_on_cpu.stub_memory_monitor()
titan_on_cpu.force_sum_reduction()
titan_on_cpu.register_debug_dataset()

from torchtitan.experiments.ft.train import FTTrainer  # noqa: E402
from torchtitan.train import main  # noqa: E402

from launcher.train.gradients.weight_hash import weight_hash  # noqa: E402

original_step = FTTrainer.train_step


def train_step(trainer, batches):
    config = trainer.job_config
    file = Path(config.job.dump_folder, f"weights-{config.fault_tolerance.replica_id}-{os.environ['RANK']}")
    if str(trainer.step) == os.environ.get("CRASH_AT") and not file.with_suffix(".crashed").exists():
        file.with_suffix(".crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    original_step(trainer, batches)
    time.sleep(0.2)
    with file.open("a") as hashes:
        print(trainer.step, weight_hash(trainer.model_parts[0].parameters()), file=hashes)


FTTrainer.train_step = train_step
main(FTTrainer)
