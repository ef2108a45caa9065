"""The host copy from which a checkpoint is written."""

import threading

import torch

from launcher.train.staging import StagingBuffers


def test_later_copies_reuse_the_buffers_and_do_not_follow_the_weights():
    staging, weight = StagingBuffers(), torch.ones(4, 2)
    first = staging.copy({"weight": weight})["weight"]
    second = staging.copy({"weight": weight.add_(1)})["weight"]
    weight.add_(1)
    assert second.data_ptr() == first.data_ptr()
    assert second.eq(2).all()


def test_copy_follows_tensors_that_are_added_removed_resized_or_converted():
    staging = StagingBuffers()
    staging.copy({"removed": torch.ones(2), "resized": torch.ones(2), "converted": torch.ones(2)})
    state = {"added": torch.tensor(3), "resized": torch.ones(1), "converted": torch.tensor([2**40 + 1, 0])}
    torch.testing.assert_close(staging.copy(state), state, rtol=0, atol=0)


def test_attributes_that_a_library_has_attached_to_a_weight_are_not_copied():
    weight = torch.nn.Parameter(torch.ones(2))
    weight.lock = threading.Lock()
    assert StagingBuffers().copy({"weight": weight})["weight"].tolist() == [1, 1]
