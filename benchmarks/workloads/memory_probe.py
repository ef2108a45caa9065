"""A minimal Llama whose first replica group records its memory in the file that ``MEMORY_SAMPLES`` names."""

import json
import os
import sys

import psutil
from torchtitan.models.llama3 import TransformerModelArgs, llama3_args

from benchmarks.support.heap import allocated_bytes
from launcher.train.metrics.callbacks import CommittedStep, after_step

SAMPLE_INTERVAL_STEPS = 200

llama3_args["minimal"] = TransformerModelArgs(dim=8, n_layers=1, n_heads=1, multiple_of=8, vocab_size=2048)


@after_step
def record_memory(committed: CommittedStep) -> dict[str, float]:
    if os.environ["REPLICA_GROUP_ID"] == "0" and committed.step % SAMPLE_INTERVAL_STEPS == 0:
        sample = {
            "step": committed.step,
            "resident": psutil.Process().memory_info().rss,
            "allocated": allocated_bytes(),
            "python_blocks": sys.getallocatedblocks(),
        }
        with open(os.environ["MEMORY_SAMPLES"], "a") as file:
            print(json.dumps(sample), file=file)
    return {}
