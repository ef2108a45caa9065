"""Numbers of replica groups, by the ids under which torchft knows them."""

import pytest

from launcher.lighthouse.group_numbers import GroupNumbering

UUIDS = [f"{digit * 8}-e2be-4c27-bd4e-f3442c74af1d" for digit in "abcd"]


@pytest.mark.parametrize(
    ("full", "expected"),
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
def test_the_number_of_a_group_is_found_in_its_id(full: str, expected: int) -> None:
    assert GroupNumbering().assign_numbers([full]) == [expected]


@pytest.mark.parametrize("name", ["{}", "my_model:{}", "job_2025111900:{}"])
def test_groups_without_a_number_are_numbered_as_quorums_name_them(name: str) -> None:
    a, b, c, d = (name.format(uuid) for uuid in UUIDS)
    names = GroupNumbering()
    assert names.lookup(b) is None
    assert names.assign_numbers([b, a]) == [0, 1]
    assert names.assign_numbers([a]) == [1]
    assert names.assign_numbers([a, c]) == [1, 0], "a new copy has the place of the one that is away"
    assert names.assign_numbers([a, c, d]) == [1, 0, 2]
    assert (names.lookup(a), names.lookup(c)) == (1, 0)


def test_names_with_one_number_are_told_apart() -> None:
    names = GroupNumbering()
    zero, one = (f"r{number}-h100:{UUIDS[number]}" for number in (0, 1))
    assert names.assign_numbers([zero, one]) == [0, 1]
    assert names.assign_numbers([zero, f"r1-h100:{UUIDS[2]}"]) == [0, 1]
    assert names.lookup("r1-h100") is None


def test_a_group_of_this_kit_may_be_there_twice() -> None:
    """Its old copy has asked for the quorum, and died."""
    ids = [f"replica_{number}:{uuid}" for number, uuid in zip((0, 1, 1), UUIDS, strict=False)]
    assert GroupNumbering().assign_numbers(ids) == [0, 1, 1]
