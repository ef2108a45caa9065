"""Pack tensors into one gloo all-reduce that gives the same bits as an all-reduce of each tensor.

gloo's ring cuts a tensor into one chunk per member, and the order of an element's additions depends on its chunk.
Concatenating tensors would therefore change the rounding with three or more members. A bucket instead has one row per
member, and row N contains chunk N of every tensor. If gloo changes its chunks, only the rounding changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch

#: Limit on the size of a bucket, unless it contains a single tensor.
BUCKET_BYTES = 8 << 20
#: gloo divides each chunk into at least two equal segments of at most this size.
GLOO_SEGMENT_BYTES = 1 << 20


def split_into_buckets(tensors: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    bucket: list[torch.Tensor] = []
    size = 0
    for tensor in filter(torch.numel, tensors):
        if bucket and (size + tensor.nbytes > BUCKET_BYTES or tensor.dtype != bucket[0].dtype):
            yield bucket
            bucket, size = [], 0
        bucket.append(tensor)
        size += tensor.nbytes
    if bucket:
        yield bucket


def chunk_length(numel: int, dtype: torch.dtype, members: int) -> int:
    """Return the number of elements per chunk in gloo's ring. A tensor's last chunks may be shorter or empty."""
    segments = max(2, -(-numel * dtype.itemsize // (GLOO_SEGMENT_BYTES * members)))
    return segments * -(-numel // (segments * members))


class RingBucket:
    """A copy of several tensors in host memory, arranged for gloo's ring."""

    def __init__(self, tensors: Sequence[torch.Tensor], members: int) -> None:
        """Copy ``tensors`` into `buffer`, waiting for their device."""
        self._tensors = tensors
        first = tensors[0]
        lengths = [chunk_length(tensor.numel(), first.dtype, members) for tensor in tensors]
        row_length = sum(lengths)
        while (padded := chunk_length(members * row_length, first.dtype, members)) != row_length:
            row_length = padded

        self.buffer = torch.empty(members, row_length, dtype=first.dtype, pin_memory=not first.is_cpu)
        *self._columns, padding = self.buffer.split([*lengths, row_length - sum(lengths)], dim=1)
        padding.zero_()
        for tensor, columns in zip(tensors, self._columns, strict=True):
            flat = tensor.reshape(-1)
            if missing := columns.numel() - len(flat):
                flat = torch.nn.functional.pad(flat, (0, missing))
            columns.copy_(flat.view_as(columns))

    def unpack(self) -> None:
        """Overwrite the tensors with their elements in `buffer`."""
        for tensor, columns in zip(self._tensors, self._columns, strict=True):
            if tensor.is_contiguous() and tensor.numel() == columns.numel():
                tensor.view_as(columns).copy_(columns)
            else:
                tensor.copy_(columns.flatten()[: tensor.numel()].view_as(tensor))
