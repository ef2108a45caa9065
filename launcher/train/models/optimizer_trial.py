"""Take trial steps with a custom optimizer, to create its state and to check that a heal can carry that state."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.train.gradients.shards import local_shard
from launcher.train.gradients.weight_hash import weight_hash
from launcher.train.models.custom_code import is_custom

#: The second step shows whether the first one has created all of the state.
TRIAL_STEPS = 2


def is_custom_container(container: Optimizer) -> bool:
    """Return whether torchtitan's optimizer container runs a user's code in a step."""
    hooks = [*container._optimizer_step_pre_hooks.values(), *container._optimizer_step_post_hooks.values()]
    return any(map(is_custom, [type(container), *hooks]))


def take_trial_steps(weights: Sequence[torch.Tensor], step: Callable[[], object]) -> str:
    """Return the weights' hash after steps with synthetic gradients. All ranks must call this.

    ``weights`` and the random number generators are restored afterwards, but the optimizer's state is not.
    """
    originals = [local_shard(weight.detach()).clone() for weight in weights]
    trained = [weight for weight in weights if weight.requires_grad]
    devices = {original.device for original in originals if original.is_cuda}
    with torch.random.fork_rng(list(devices)):
        for number in range(1, TRIAL_STEPS + 1):
            for weight in trained:
                # The gradients must differ between shards, but not between the replicas of a shard.
                weight.grad = torch.zeros_like(weight)
                local_shard(weight.grad).copy_((local_shard(weight.detach()) * 1000 + number).sin() / 100)
            step()
    result = weight_hash(trained)
    for weight, original in zip(weights, originals, strict=True):
        local_shard(weight.detach()).copy_(original)
    return result


def find_rank_specific_state(state: Iterable[tuple[str, torch.Tensor]]) -> str:
    """Return the name of a plain tensor that differs between ranks, or "". All ranks must call this.

    A checkpoint stores only one rank's copy of such a tensor.
    """
    own = {name: hash_bytes(tensor) for name, tensor in state if not isinstance(tensor, DTensor)}
    ranks: list[dict[str, str]] = [{}] * dist.get_world_size()
    dist.all_gather_object(ranks, own)
    for hashes in ranks:
        for name, value in own.items():
            if hashes.get(name, value) != value:
                return name
    return ""


def hash_bytes(tensor: torch.Tensor) -> str:
    content = local_shard(tensor.detach()).cpu().contiguous().view(-1).view(torch.uint8)
    return hashlib.sha256(content.numpy().data).hexdigest()


def uncarried_state_error(problem: str, cause: Cause = Cause.ARGUMENTS) -> RankExit:
    return RankExit(
        f"error: {problem}, so a heal or a resume would change its steps. Keep all state in "
        "optimizer.state[parameter], as numbers or as tensors that the first step creates (docs/guides/extending.md)",
        cause,
    )
