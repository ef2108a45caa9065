"""Stock torchtitan on CPUs, with a pause in each step, so that a killed group can return before the job ends."""

import runpy
import time

from benchmarks import titan_on_cpu

titan_on_cpu.hide_gpus()

from torchtitan.experiments.ft.train import FTTrainer  # noqa: E402

train_step = FTTrainer.train_step


def paced_step(*arguments):
    time.sleep(1)
    train_step(*arguments)


FTTrainer.train_step = paced_step
runpy.run_module("benchmarks.titan_on_cpu", run_name="__main__")
