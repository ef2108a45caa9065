"""Every weight gets the gradient of one eager rank, in each documented combination of options.

Neither the loss nor the agreement between replica groups shows a weight that does not train.
"""

import os
import shlex
from functools import partial

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(600)]

SAMPLES, LENGTH = 4, 16
#: The shipped config, so that a flag is tested together with the defaults that users get.
COMMON = (
    f"--job.config_file={REPOSITORY}/configs/llama3.1-8b.toml --model.flavor=debugmodel --training.seq_len={LENGTH} "
    "--training.mixed_precision_param=float32 --checkpoint.no_enable --compile.backend=aot_eager "
    "--experimental.custom_import=tests.train.on_cpu"
)
LLAMA = "--model.sizes.dim=64 --model.sizes.n_layers=4 --model.sizes.n_heads=4 --model.sizes.n_kv_heads=2"
MODELS = {
    "llama": LLAMA,
    "tied": f"{LLAMA} --model.sizes.tied_embeddings",
    "float8": f"{LLAMA} --model.converters=quantize.linear.float8 --quantize.linear.float8.emulate",
    "qwen3": "--model.name=qwen3",
    "llama4": "--model.name=llama4",
    "deepseek": "--model.name=deepseek_v3",
}
#: In float8, the last bit of a sum can change how later values round.
TOLERANCES = {"float8": 0.15}
OPTIONS = {
    "fsdp": "",
    "replicate": "--parallelism.data_parallel_replicate_degree=2",
    "tensor": "--parallelism.tensor_parallel_degree=2",
    "whole-loss": "--parallelism.disable_loss_parallel",
    "context": "--parallelism.context_parallel_degree=2",
    "pipeline": "--parallelism.pipeline_parallel_degree=2",
    "zero-bubble": "--parallelism.pipeline_parallel_schedule=InterleavedZeroBubble",
    "expert": "--parallelism.expert_parallel_degree=2",
    "none": "--activation_checkpoint.mode=none",
    "selective": "--activation_checkpoint.mode=selective",
    "full": "--activation_checkpoint.mode=full",
    "eager": "--compile.no_enable",
    "inductor": "--compile.backend=inductor",
}
QUICK = ["llama fsdp", "llama tensor", "llama tensor whole-loss none"]
SLOW = [
    *(f"llama {each}" for each in ("fsdp none", "fsdp selective", "fsdp full", "fsdp eager", "fsdp inductor")),
    *(f"llama tensor {each}" for each in ("none", "full", "eager", "none inductor")),
    *(f"llama tensor {each}" for each in ("context", "pipeline")),
    *(f"llama {each}" for each in ("replicate", "context", "pipeline", "pipeline full")),
    *(f"llama pipeline zero-bubble {each}" for each in ("full", "none")),
    *(f"{model} {each}" for model in ("tied", "float8") for each in ("fsdp", "tensor")),
    *(f"{model} fsdp" for model in ("qwen3", "llama4", "deepseek")),
    *(f"{model} expert" for model in ("llama4", "deepseek")),
]


def compute_gradients(flags, rank):
    """Return the gradients of one micro-batch of `SAMPLES` samples, from weights that depend only on their names."""
    import zlib

    import torch
    import torch.distributed as dist
    from torch.distributed.tensor import DTensor
    from torchtitan.components.quantization import float8

    from launcher.train import titan
    from launcher.train.models.model_extensions import copy_local_shard
    from launcher.train.models.replica_model import canonical_name

    os.environ["WORLD_SIZE"] = str(dist.get_world_size())
    float8.has_cuda_capability = lambda *_: True  # torchtitan would not compile emulated float8.
    config = titan.load_config(flags)
    degrees = config.parallelism
    model_ranks = degrees.tensor_parallel_degree * degrees.context_parallel_degree * degrees.pipeline_parallel_degree
    config.training.local_batch_size = SAMPLES * model_ranks // dist.get_world_size()
    model = titan.TitanModel(config, 0, RankSettings(device="cpu"))

    weights = {canonical_name(name): weight for part in model.parts for name, weight in part.named_parameters()}
    with torch.no_grad():
        for name, weight in weights.items():
            values = torch.randn(weight.shape, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))
            copy_local_shard(weight, 0.1 * values + (weight.ndim == 1))
    samples = torch.randint(256, (SAMPLES, LENGTH + 1), generator=torch.Generator().manual_seed(0))
    is_reference = dist.get_world_size() == 1  # It splits the batch like two ranks, whose float8 scales depend on that.
    for share in samples.chunk(2) if is_reference else [samples.chunk(model.dp_size)[model.dp_rank]]:
        model.forward_backward(share, SAMPLES * LENGTH)

    gradients = {name: weight * 0 if weight.grad is None else weight.grad for name, weight in weights.items()}
    whole = {name: each.full_tensor() if isinstance(each, DTensor) else each for name, each in gradients.items()}
    return {name: each.detach().numpy() for name, each in whole.items()}


@pytest.fixture(scope="module")
def references():
    return {}


@pytest.mark.parametrize("case", [*QUICK, *(pytest.param(each, marks=pytest.mark.release) for each in SLOW)])
def test_every_weight_gets_the_gradient_of_one_eager_rank(case, references):
    from numpy.linalg import norm

    model, *options = case.split()
    flags = shlex.split(f"{COMMON} {MODELS[model]}")
    if model not in references:
        (references[model],) = run_on_ranks(1, partial(compute_gradients, [*flags, OPTIONS["eager"]]))
    expected = references[model]

    ranks = 2 * 2 ** len({"replicate", "tensor", "pipeline", "context"} & set(options))  # FSDP needs two shards.
    added = filter(None, map(OPTIONS.get, options))
    by_rank = run_on_ranks(ranks, partial(compute_gradients, [*flags, *added]))
    actual = {name: gradient for gradients in by_rank for name, gradient in gradients.items()}

    assert actual.keys() == expected.keys()
    assert all(norm(gradient) > 0 for gradient in expected.values())
    errors = {name: norm(actual[name] - gradient) / norm(gradient) for name, gradient in expected.items()}
    assert {name: error for name, error in errors.items() if not error < TOLERANCES.get(model, 1e-3)} == {}
