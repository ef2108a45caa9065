"""Weights that stay gathered during a step, and the check for weights that never train, on two real ranks."""

import contextlib
import os
from functools import partial

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_on_ranks

pytestmark = pytest.mark.torch
FLAGS = f"--job.config_file={REPOSITORY}/configs/debug-cpu.toml", "--model.sizes.dim=32", "--model.sizes.n_layers=2"


def build_model(*flags):
    from launcher.train import titan

    os.environ["WORLD_SIZE"] = "2"
    return titan.TitanModel(titan.load_config([*FLAGS, "--training.seq_len=8", *flags]), 0, RankSettings(device="cpu"))


def train(flags, rank):
    """Return the kept units and the weights' hash for each amount of spare memory. Step 1 is interrupted once."""
    import torch

    from launcher.train.gradients.weight_hash import weight_hash

    samples = torch.randint(256, (2, 1, 9), generator=torch.Generator().manual_seed(rank))
    results = []
    for spare_bytes in (0, 300_000, 10**9):
        model = build_model(*flags)
        module = model.module
        units = module.tok_embeddings, module.output, *module.layers.values()
        model.gathered_weights.select(units, spare_bytes, torch.float32)
        for step, is_interrupted in [(0, False), (1, True), (1, False), (2, False)]:
            model.set_learning_rate(step)
            with contextlib.suppress(InterruptedError):
                with model.gathered_weights.keep():
                    for micro_batch in samples:
                        model.forward_backward(micro_batch, 32)
                        if is_interrupted:
                            raise InterruptedError
                model.optimizer.step()
            model.optimizer.zero_grad()
            if step == 1:
                model.evaluate(samples[0])
        results.append((len(model.gathered_weights.units), weight_hash(model.parameters())))
    return results


@pytest.mark.parametrize("flags", [[], pytest.param(["--model.sizes.tied_embeddings"], marks=pytest.mark.release)])
def test_gathered_weights_change_no_bit_despite_an_interrupted_step_and_a_validation(flags):
    for results in run_on_ranks(2, partial(train, flags)):
        assert [units for units, _ in results] == [0, 1, 4]
        assert len({weights for _, weights in results}) == 1


def find_frozen_weights(_rank):
    import torch

    from launcher.train.models.missing_gradients import find_weights_without_gradient

    model = build_model()
    samples = torch.randint(2, (1, 9), generator=torch.Generator().manual_seed(0))  # Only rank 0 has these embeddings.
    model.forward_backward(samples, 8)
    weights = model.weights_that_need_gradients()
    healthy = find_weights_without_gradient(weights)
    model.optimizer.zero_grad()
    model.module.tok_embeddings.register_forward_hook(lambda _module, _inputs, output: output.detach())
    model.forward_backward(samples, 8)
    return healthy, find_weights_without_gradient(weights)


def test_all_ranks_name_a_weight_without_gradient_but_not_one_whose_gradient_is_on_another_rank():
    assert run_on_ranks(2, find_frozen_weights) == [([], ["tok_embeddings.weight"])] * 2
