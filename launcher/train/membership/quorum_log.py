"""Describe the changes of the quorum for a replica group's job log."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from launcher.train.membership.heal import plan_waves


def describe_quorum_change(
    previous_ids: Sequence[str],
    replica_ids: Sequence[str],
    source_by_receiver: Mapping[int, int],
    *,
    leaving_ids: Collection[str],
) -> list[str]:
    """Return one line for each loss, join and heal. A restarted group has a new ID, so it is both lost and joins.

    Args:
        previous_ids: The members of this group's previous quorum, if it had one.
        source_by_receiver: The heals, as indices into ``replica_ids``.
        leaving_ids: The groups that announced that they would leave.
    """
    members = f"the quorum has {_name_groups(replica_ids)}"
    missing = set(previous_ids) - set(replica_ids)
    left = missing & set(leaving_ids)
    lost = missing - left
    joined = set(replica_ids) - set(previous_ids)

    lines = []
    if left:
        lines.append(f"{_name_groups(left)} left; {members}")
    if lost:
        lines.append(f"lost {_name_groups(lost)}; {members}")
    if joined:
        lines.append(f"{_name_groups(joined) if previous_ids else 'this group'} joined; {members}")
    for wave in plan_waves(source_by_receiver):
        for receiver, source in wave.items():
            lines.append(f"{_name_groups([replica_ids[receiver]])} healed from {_name_groups([replica_ids[source]])}")
    return lines


def _name_groups(replica_ids: Collection[str]) -> str:
    """Name the groups with the given IDs, which have the form ``replica_N:uuid``."""
    numbers = sorted(int(replica_id.partition(":")[0].removeprefix("replica_")) for replica_id in replica_ids)
    noun = "replica" if len(numbers) == 1 else "replicas"
    return f"{noun} {', '.join(map(str, numbers))}"
