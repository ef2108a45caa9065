"""All-reduce between the copies of the model within a replica group once per step, as plain HSDP does.

With ``data_parallel_replicate_degree``, `GradientSum` needs an all-reduce after every micro-batch, because it adds the
micro-batches in an order that does not depend on the groups. A run of one group has no use for that order, so FSDP adds
them up first, and `GradientSum` receives the step as a single micro-batch.
"""

from __future__ import annotations

from launcher.data.step_layout import StepLayout
from launcher.train.gradients.gradient_sum import GradientSum
from launcher.train.models.custom_code import find_custom_code
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.quorum.collectives import max_over_ranks


def can_defer_all_reduce(model: ReplicaModel, num_groups: int) -> bool:
    """Return whether FSDP may add up the micro-batches of a step that one group computes. All ranks must call this.

    ``num_groups`` is the number of groups that shared a step when the run started.
    """
    needs_fixed_order = num_groups > 1 or model.config.debug.deterministic
    if needs_fixed_order or not model.dims.dp_replicate_enabled or model.controls_all_reduce:
        return False
    # FSDP's sum is wrong if a weight gets a gradient in only some micro-batches, as it may in a user's forward pass.
    (has_custom_code,) = max_over_ranks(bool(find_custom_code(model.module)))
    return not has_custom_code


class DeferredAllReduce:
    """Replaces the methods with which `GradientSum` starts a step and a micro-batch, if only one group takes part."""

    def __init__(self, model: ReplicaModel, gradients: GradientSum) -> None:
        self._module = model.module
        self._gradients = gradients
        self._last_number = 0

    def start_step(self, layout: StepLayout, group: int) -> None:
        self._last_number = layout.shares[group][-1]
        self._gradients.start_local_step()
        self._module.set_requires_all_reduce(False)

    def start_micro_batch(self, number: int) -> None:
        if number == self._last_number:
            self._module.set_requires_all_reduce(True)

    def discard_step(self) -> None:
        """Drop FSDP's partial sum of an unfinished step, which would otherwise enter the next gradient."""
        self._module.reset_iter_state()
        self._module.set_requires_all_reduce(True)
