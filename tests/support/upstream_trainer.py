"""torchtitan's own trainer on one CPU rank, as a reference for the built-in trainer."""

import dataclasses
import functools

from torchtitan import train

from launcher.train.models import model_extensions
from launcher.train.titan import device_mesh
from launcher.train.titan.config import model_arguments


class UpstreamTrainer(train.Trainer):
    """Builds the model of a built-in trainer, and trains it on that trainer's samples with torchtitan's step."""

    def __init__(self, builtin):
        config = builtin.config
        super().__init__(dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, enable=False)))
        self.metrics_processor.should_log = lambda step: False
        self._batches = builtin.batches
        self._step_loss = 0.0

    @property
    def train_spec(self):
        """torchtitan's train spec with custom model sizes, and without a tokenizer or data loader."""
        return self._spec

    @train_spec.setter
    def train_spec(self, spec):
        sizes = model_arguments(self.job_config, spec)
        is_tied = getattr(sizes, "enable_weight_tying", False)
        parallelize = functools.partial(parallelize_tied, spec.parallelize_fn) if is_tied else spec.parallelize_fn
        self._spec = dataclasses.replace(
            spec,
            model_args={self.job_config.model.flavor: sizes},
            parallelize_fn=parallelize,
            build_tokenizer_fn=None,
            build_dataloader_fn=None,
        )

    def init_distributed(self):
        return device_mesh.init_parallel_dims(self.job_config)

    def forward_backward_step(self, **micro_batch):
        loss = super().forward_backward_step(**micro_batch)
        self._step_loss += loss.item()
        return loss

    def train_next_step(self):
        """Train one step, and return its loss."""
        samples = self._batches.iter_step(self.step, range(self._batches.count))
        self.step += 1
        self._step_loss = 0.0
        self.train_step(({"input": batch[:, :-1]}, batch[:, 1:]) for batch in samples)
        return self._step_loss


def parallelize_tied(parallelize, module, *arguments):
    """Shard a model with tied embeddings, and patch its ``to_empty`` to keep them tied."""
    with model_extensions.keep_embeddings_tied(parallelize, module):
        model = parallelize(module, *arguments)
    original_to_empty = model.to_empty

    def to_empty(**options):
        original_to_empty(**options)
        model_extensions.tie_embeddings(model)

    model.to_empty = to_empty
    return model
