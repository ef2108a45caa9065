"""Run ``torchtitan.train`` of torchtitan 0.5 on CPUs, with a tiny version of the example's recipe.

Each rank appends its step and a hash of its weights to ``weights-<group>-<rank>`` in the output directory.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import torch

torch._utils._get_available_device_type = lambda: "cpu"  # torchtitan reads this on import
torch.cpu.current_device = lambda: 0
torch.cpu.empty_cache = lambda: None


def tiny_llama() -> Any:
    from torchtitan.components.data import ConcatThenSplitPackingConfig
    from torchtitan.components.data.text_datasets import DATASETS
    from torchtitan.experiments.torchft import trainer
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    from examples.torchft_recipes import fault_tolerant
    from launcher.train.extras.recipes import cpu_fallbacks

    recipe = llama3_debugmodel(32)
    recipe.model.layers = recipe.model.layers[:1]
    recipe.hf_assets_path = "outputs/assets/debug/tokenizer"
    recipe.training.num_tokens_per_microbatch_per_dp_rank = 32
    recipe.training.steps = 100_000
    DATASETS["c4_test"].source.load_dataset_kwargs["data_files"] = "texts.json"
    recipe.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=DATASETS["c4_test"])
    cpu_fallbacks.patch_for_cpu(recipe)
    trainer.build_device_memory_monitor = cpu_fallbacks.training_engine.build_device_memory_monitor
    return fault_tolerant(recipe)


def main() -> None:
    from torch.distributed.fsdp import FSDPModule
    from torchtitan import train
    from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

    from launcher.train.gradients.weight_hash import weight_hash

    original_step = FaultTolerantTrainer.train_step

    def train_step(trainer: Any, batches: Any) -> None:
        (model,) = trainer.engine.model_parts
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.set_force_sum_reduction_for_comms(True)  # gloo has no pre-multiplied sum
        original_step(trainer, batches)
        name = f"weights-{os.environ['REPLICA_GROUP_ID']}-{os.environ['RANK']}"
        with Path(trainer.config.dump_folder, name).open("a") as file:
            print(trainer.engine.num_completed_steps, weight_hash(model.parameters()), file=file)
        time.sleep(0.3)  # leaves CPU time for a group that is restarting

    FaultTolerantTrainer.train_step = train_step
    train.main()


if __name__ == "__main__":
    main()
