"""Custom torchtitan 0.5 recipes: Llama models that use Muon for the layers' matrices and AdamW for everything else.

    launcher submit --recipe examples.my_recipes:llama3_8b_muon --replicas 2 --training.steps 1000

See docs/guides/torchtitan.md for details.
"""

from typing import Any

import torch
from torch.distributed.tensor import Shard
from torchtitan.components.optim import AdamW, DistMuon, OptimizersContainer
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan_recipes.models.llama3 import llama3_8b
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def llama3_8b_muon(seq_len: int = 8192) -> Any:
    return with_muon(llama3_8b(seq_len))


def llama3_debug_muon(seq_len: int = 128) -> Any:
    """Return a tiny model for trying Muon on CPU."""
    return with_muon(llama3_debugmodel(seq_len))


def with_muon(recipe: Any) -> Any:
    """Switch a Llama recipe to Muon in place, keeping its learning rate, and return it."""
    # Muon operates on full matrices. A single matrix is assigned to one rank; stacked matrices are split among ranks.
    single = ComputeLayout(shardings_by_mesh_axis={"dp_shard": Owned()}, compute_dtype=torch.bfloat16)
    stacked = ComputeLayout(shardings_by_mesh_axis={"dp_shard": Shard(0)}, compute_dtype=torch.bfloat16)
    layer_layouts = {
        "attention.qkv_linear.wqkv": single,
        "attention.wo": single,
        "feed_forward.w13": stacked,
        "feed_forward.w2": single,
    }

    layouts: dict[str, ComputeLayout] = {}
    buckets = []
    for index in range(len(recipe.model.layers)):
        matrices = {f"layers.{index}.{name}.weight": layout for name, layout in layer_layouts.items()}
        layouts |= matrices
        buckets.append(BucketConfig(name=f"layers.{index}", patterns=tuple(matrices)))

    rate = recipe.optim.optimizer.optimizers[0].lr
    muon = DistMuon.Config(
        pattern=r"(wqkv|wo|w13|w2)\.weight$",
        compute_sharding_by_fqn=layouts,
        bucket_configs=tuple(buckets),
        lr=rate,
        adjust_lr_fn="match_rms_adamw",
    )
    recipe.optim.optimizer = OptimizersContainer.Config(optimizers=[muon, AdamW.Config(pattern=r".*", lr=rate)])
    return recipe
