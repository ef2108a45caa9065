"""Measure how much of a model's gradient is sent during the backward pass."""

from datetime import timedelta
from unittest import mock

import torch

from launcher.data.step_layout import plan_layout
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.gradients import gradient_sum


def early_share(model, samples, transfers, flush):
    """Return the share of the calls to ``transfers`` that precede the backward pass of the embeddings."""
    counts = []

    def watch(module, inputs, output):
        output.register_hook(lambda _: counts.append(transfers.call_count))

    model.module.tok_embeddings.register_forward_hook(watch)
    model.forward_backward(samples, samples.numel())
    flush()
    return counts[0] / transfers.call_count


def one_bucket_per_parameter():
    return mock.patch.object(gradient_sum, "BUCKET_NUMEL", 1)


def early_share_of_sums(model, sums, samples):
    group = mock.Mock()
    sums._exchange = exchange = TreeAllReduce(group, torch.device("cpu"), over_tcp=False)
    exchange.overlaps = True
    exchange.timeout = timedelta(seconds=1)
    sums.start_step(plan_layout(2, 2), 0)
    sums.start_micro_batch(0)
    return early_share(model, samples, group.alltoall_base, sums.flush)
