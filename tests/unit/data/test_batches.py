"""Tests of splitting the global batch into micro-batches."""

from __future__ import annotations

import re

import pytest

from launcher.data.batches import count_micro_batches


def test_count_micro_batches_divides_global_batch_or_raises_error_that_suggests_a_valid_size() -> None:
    assert count_micro_batches(192, 2, 8) == 12
    assert count_micro_batches(-1, 2, 8) == 8
    with pytest.raises(ValueError, match=r"2 x 8 data-parallel ranks = 16 samples; use \d+") as raised:
        count_micro_batches(100, 2, 8)

    (suggested_size,) = re.findall(r"(\d+), for example", str(raised.value))
    assert count_micro_batches(int(suggested_size), 2, 8)
