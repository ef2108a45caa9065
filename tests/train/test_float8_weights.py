"""A weight that FSDP gathers in float8 is a wrapper without memory. What is saved, loaded, sent and exported is the
weight."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.settings import Settings
from tests.support.rank_processes import run_on_ranks
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.timeout(200)]
#: torchtitan's fast recipe for H100. `emulate` is for machines without such a GPU, and forbids to compile.
FLOAT8 = [
    "--model.converters=quantize.linear.float8",
    *(
        f"--quantize.linear.float8.{name}"
        for name in ("enable_fsdp_float8_all_gather", "precompute_float8_dynamic_scale_for_fsdp", "emulate")
    ),
]
SMALL = ["--model.sizes.dim=32", "--model.sizes.n_heads=4", "--model.sizes.n_layers=2", "--training.seq_len=16"]


def test_the_weights_stay_the_same_on_all_ways(tmp_path: Path) -> None:
    for found in run_on_ranks(2, partial(ways, tmp_path)):
        assert found["wrapped"], "torchao wraps them no more: `local` need not know it"
        assert found["trained"] != found["new"]
        assert found["loaded"] == found["healed"] == found["trained"]
        assert found["exported"]


def ways(folder: Path, rank: int) -> dict[str, Any]:
    """Train on one of two ranks. Then save, load, heal and export.

    Returns:
        The hash of the weights, and the loss of the same text, after each.
    """
    os.environ.update(Settings().rank_env(), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    import torch

    from launcher.train import titan
    from launcher.train.checkpoint import AsyncCheckpointer
    from launcher.train.gradients import local_shard
    from launcher.train.membership import Membership
    from launcher.train.weight_hash import weight_hash

    def model(seed: int) -> Any:
        flags = [f"--job.config_file={CONFIG}", f"--debug.seed={seed}", *SMALL, *FLOAT8]
        return titan.TitanModel(titan.load_config(flags), rank)

    def state(one: Any) -> tuple[str, float]:
        return weight_hash(map(local_shard, one.parameters())), one.evaluate(samples).item()

    samples = torch.arange(34).view(2, 17)
    first, second, third = map(model, (1, 2, 2))
    found: dict[str, Any] = {"new": state(second)}

    first.set_learning_rate(1000)
    first.forward_backward(samples, 1)
    first.optimizer.step()
    found["trained"] = state(first)
    found["wrapped"] = any(local_shard(weight) is not weight.to_local() for weight in first.parameters())

    checkpoints = AsyncCheckpointer(folder, 1, first.named_state(0, 0))
    checkpoints.save(1, first.named_state(1, 0), is_last=True)
    checkpoints.wait(60)
    second.load(folder / "step-1")
    found["loaded"] = state(second)

    sent = Membership._state_for_heal(
        SimpleNamespace(_model=first, _recorder=SimpleNamespace(replica=0), _settings_digest="")
    )  # type: ignore[arg-type]
    with torch.no_grad():
        Membership._copy_state(SimpleNamespace(_model=third), sent)  # type: ignore[arg-type]
    third.on_weights_changed()
    found["healed"] = state(third)

    exported, _ = titan.convert_to_hf(first.config, folder / "step-1")
    of_rank = exported["model.layers.0.mlp.down_proj.weight"].chunk(2)[rank]
    found["exported"] = of_rank.equal(local_shard(first.module.layers["0"].feed_forward.w2.weight.detach()))
    return found
