"""The lines with which a job log describes a new quorum."""

from __future__ import annotations

import pytest

from launcher.train.membership.quorum_log import describe_quorum_change

pytestmark = pytest.mark.torch


def describe(previous: str, current: str, heals: dict[int, int], *, leaving: str = "") -> list[str]:
    before, after = ([f"replica_{member}" for member in members.split()] for members in (previous, current))
    return describe_quorum_change(before, after, heals, leaving_ids=[f"replica_{member}" for member in leaving.split()])


def test_loss_and_planned_exit_name_the_groups_and_an_unchanged_quorum_has_no_line() -> None:
    assert describe("0:a 10:a 2:a", "0:a", {}) == ["lost replicas 2, 10; the quorum has replica 0"]
    assert describe("0:a 1:a 2:a", "1:a 2:a", {}, leaving="0:a") == ["replica 0 left; the quorum has replicas 1, 2"]
    assert describe("0:a 1:a", "0:a 1:a", {}) == []


def test_group_that_restarted_between_two_quorums_is_lost_joins_and_heals() -> None:
    assert describe("10:a 2:a", "10:b 2:a", {0: 1}) == [
        "lost replica 10; the quorum has replicas 2, 10",
        "replica 10 joined; the quorum has replicas 2, 10",
        "replica 10 healed from replica 2",
    ]


def test_new_group_reports_only_its_own_join() -> None:
    assert describe("", "0:a 1:b", {1: 0}) == [
        "this group joined; the quorum has replicas 0, 1",
        "replica 1 healed from replica 0",
    ]
