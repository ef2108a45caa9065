"""A replica group's signature is compared with that of the run's first group."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.protocol.signature import adopt_changes, compare_with_run, describe_differences, hash_value

FIRST = {"torch": "2.13.0", "module model": hash_value(b"silu")}


def test_differences_are_named_and_parts_that_one_side_lacks_are_skipped(tmp_path: Path) -> None:
    record = tmp_path / "signature.json"
    assert compare_with_run(record, FIRST, replica=1, num_groups=2) == {}
    assert compare_with_run(record, {"torch": "2.13.0", "module new": "x"}, replica=0, num_groups=2) == {}

    changed = {"torch": "2.14.0", "module model": hash_value(b"sigmoid")}
    message = describe_differences(compare_with_run(record, changed, replica=0, num_groups=2), "resume")

    assert "torch (2.14.0 instead of 2.13.0), module model. Undo the change" in message
    assert compare_with_run(record, FIRST, replica=0, num_groups=2) == {}, "a rejected group does not change the record"


def test_only_group_of_a_run_may_change_but_an_added_group_may_not(tmp_path: Path) -> None:
    record = tmp_path / "signature.json"
    compare_with_run(record, FIRST, replica=0, num_groups=1)
    original = record.read_text()
    assert not compare_with_run(record, {"torch": "2.14.0"}, replica=0, num_groups=1)
    assert record.read_text() == original, "the group may still fail to load its checkpoint"
    assert adopt_changes(record, {"torch": "2.14.0"}) == ["torch (2.14.0 instead of 2.13.0)"]
    assert adopt_changes(record, {"torch": "2.14.0"}) == []
    assert compare_with_run(record, FIRST, replica=1, num_groups=1), "group 0 no longer trains with that version"
    assert not compare_with_run(record, {"torch": "2.15.0"}, replica=0, num_groups=1), "group 1 has not joined"
    adopt_changes(record, {"torch": "2.15.0"})
    assert not compare_with_run(record, {"torch": "2.15.0"}, replica=1, num_groups=1)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_first_group_may_not_change_after_the_run_has_grown(tmp_path: Path, order: tuple[int, int]) -> None:
    record = tmp_path / "signature.json"
    for replica in order:
        assert not compare_with_run(record, FIRST, replica=replica, num_groups=1)
    assert compare_with_run(record, {"torch": "2.14.0"}, replica=0, num_groups=1)


def test_unreadable_record_does_not_stop_a_group(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "signature.json").write_text("{")
    assert compare_with_run(tmp_path / "signature.json", FIRST, replica=1, num_groups=2) == {}
    assert "could not compare" in capsys.readouterr().err
