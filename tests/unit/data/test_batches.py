"""Tests of `launcher/data/batches.py`."""

from __future__ import annotations

import re

import pytest

from launcher.data.batches import count_micro_batches


def test_micro_batches_do_not_depend_on_the_number_of_groups() -> None:
    assert count_micro_batches(192, 2, 8) == 12
    assert count_micro_batches(-1, 2, 8) == 8
    with pytest.raises(ValueError, match=r"2 x 8 data-parallel ranks = 16 samples; use \d+") as no:
        count_micro_batches(100, 2, 8)

    (better,) = re.findall(r"(\d+), for example", str(no.value))
    assert count_micro_batches(int(better), 2, 8)
