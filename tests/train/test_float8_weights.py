"""FSDP's float8 all-gather wraps each weight in a tensor without storage. Saving, loading, healing and exporting must
use the wrapped weight.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.settings import Settings
from tests.support.rank_processes import run_on_ranks
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.timeout(200)]
#: torchtitan's fast recipe for H100. `emulate` runs it without such a GPU, and rules out compilation.
FLOAT8 = [
    "--model.converters=quantize.linear.float8",
    *(
        f"--quantize.linear.float8.{name}"
        for name in ("enable_fsdp_float8_all_gather", "precompute_float8_dynamic_scale_for_fsdp", "emulate")
    ),
]
SMALL = ["--model.sizes.dim=32", "--model.sizes.n_heads=4", "--model.sizes.n_layers=2", "--training.seq_len=16"]


@pytest.mark.release
def test_float8_weights_survive_save_load_heal_and_export(tmp_path: Path) -> None:
    for results in run_on_ranks(2, partial(train_and_transfer_weights, tmp_path)):
        assert results["wrapped"], "torchao no longer wraps the weights, so `local_shard` need not unwrap them"
        assert results["trained"] != results["new"]
        assert results["loaded"] == results["healed"] == results["trained"]
        assert results["exported"]


def train_and_transfer_weights(folder: Path, rank: int) -> dict[str, Any]:
    """Train on one of two ranks, and then save, load, heal and export.

    Return the weight hash and the loss on fixed samples after each operation.
    """
    os.environ.update(Settings().rank_env(), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    import torch

    from launcher.train import titan
    from launcher.train.checkpoint import AsyncCheckpointer
    from launcher.train.exchange.state_copy import split_bytes
    from launcher.train.gradients.shards import local_shard
    from launcher.train.gradients.weight_hash import weight_hash

    def model(seed: int) -> Any:
        flags = [f"--job.config_file={CONFIG}", f"--debug.seed={seed}", *SMALL, *FLOAT8]
        return titan.TitanModel(titan.load_config(flags), rank, RankSettings())

    def state(instance: Any) -> tuple[str, float]:
        return weight_hash(map(local_shard, instance.parameters())), instance.evaluate(samples).item()

    samples = torch.arange(34).view(2, 17)
    first, second, third = map(model, (1, 2, 2))
    results: dict[str, Any] = {"new": state(second)}

    first.set_learning_rate(1000)
    first.forward_backward(samples, 1)
    first.optimizer.step()
    results["trained"] = state(first)
    results["wrapped"] = any(local_shard(weight) is not weight.to_local() for weight in first.parameters())

    checkpoints = AsyncCheckpointer(folder, 1, first.named_state(0, 0), RankSettings.from_env())
    checkpoints.save(1, first.named_state(1, 0), is_last=True)
    checkpoints.wait(60)
    second.load(folder / "step-1")
    results["loaded"] = state(second)

    (sent,), (received,) = (split_bytes(map(local_shard, each.state()), 1 << 30) for each in (first, third))
    torch._foreach_copy_(received, sent)
    third.on_weights_changed()
    results["healed"] = state(third)

    exported, _ = titan.convert_to_hf(first.config, folder / "step-1")
    rank_shard = exported["model.layers.0.mlp.down_proj.weight"].chunk(2)[rank]
    results["exported"] = rank_shard.equal(local_shard(first.module.layers["0"].feed_forward.w2.weight.detach()))
    return results
