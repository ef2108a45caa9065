"""Tests of mapping torchft's replica IDs to replica group numbers."""

import pytest

from launcher.lighthouse.group_numbers import GroupNumbering

UUIDS = [f"{digit * 8}-e2be-4c27-bd4e-f3442c74af1d" for digit in "abcd"]


@pytest.mark.parametrize(
    ("replica_id", "expected"),
    [
        (f"torchtitan_ft_0:{UUIDS[0]}", 0),
        (f"train_ddp_12:{UUIDS[0]}", 12),
        (f"3:{UUIDS[0]}", 3),
        (f"my-run_12:{UUIDS[0]}", 12),
        (f"llama-3.1-8b-r1:{UUIDS[0]}", 1),
        (f"exp/run_4:{UUIDS[0]}", 4),
        ("my_model_12", 12),
        (f"torchtitan_ft_0{UUIDS[0]}", 0),
        (f"torchtitan_ft_{'9' * 5000}", 0),
    ],
)
def test_group_number_is_parsed_from_replica_id(replica_id: str, expected: int) -> None:
    assert GroupNumbering().assign_numbers([replica_id]) == [expected]


@pytest.mark.parametrize("name", ["{}", "my_model:{}", "job_2025111900:{}"])
def test_replica_ids_without_a_number_get_lowest_free_group_number_and_keep_it(name: str) -> None:
    a, b, c, d = (name.format(uuid) for uuid in UUIDS)
    numbering = GroupNumbering()
    assert numbering.lookup(b) is None
    assert numbering.assign_numbers([b, a]) == [0, 1]
    assert numbering.assign_numbers([a]) == [1]
    assert numbering.assign_numbers([a, c]) == [1, 0], "a new ID takes the number of the missing group"
    assert numbering.assign_numbers([a, c, d]) == [1, 0, 2]
    assert (numbering.lookup(a), numbering.lookup(c)) == (1, 0)


def test_replica_ids_that_end_in_same_digits_get_distinct_group_numbers() -> None:
    numbering = GroupNumbering()
    zero, one = (f"r{number}-h100:{UUIDS[number]}" for number in (0, 1))
    assert numbering.assign_numbers([zero, one]) == [0, 1]
    assert numbering.assign_numbers([zero, f"r1-h100:{UUIDS[2]}"]) == [0, 1]
    assert numbering.lookup("r1-h100") is None


def test_replica_ids_of_two_attempts_of_one_group_get_same_group_number() -> None:
    """The earlier attempt requested the quorum and then died."""
    ids = [f"replica_{number}:{uuid}" for number, uuid in zip((0, 1, 1), UUIDS, strict=False)]
    assert GroupNumbering().assign_numbers(ids) == [0, 1, 1]
