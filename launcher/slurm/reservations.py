"""Slurm reservations, including maintenance windows. `Slurm.reservations` queries them."""

from __future__ import annotations

import math
from dataclasses import dataclass

from launcher.common.timestamps import time_in


@dataclass(frozen=True, slots=True, kw_only=True)
class Reservation:
    """One line of ``scontrol show reservation``. A recurring reservation has the times of its current or next turn."""

    name: str
    start: float
    end: float
    """Unix times. The end is infinite if Slurm shows none."""
    nodes: int = 0
    flags: frozenset[str] = frozenset()

    @property
    def is_maintenance(self) -> bool:
        return "MAINT" in self.flags

    @property
    def ends_jobs(self) -> bool:
        """Whether Slurm kills the reservation's jobs when it ends."""
        return "FLEX" not in self.flags


def parse_reservations(output: str) -> list[Reservation]:
    """Parse the output of ``scontrol --oneliner show reservation``, which is one sentence if there is none."""
    reservations = []
    for line in output.splitlines():
        fields = dict(pair.split("=", 1) for pair in line.split() if "=" in pair)
        if "ReservationName" not in fields or (start := time_in(fields.get("StartTime", ""))) is None:
            continue
        nodes = fields.get("NodeCnt", "")
        reservations.append(
            Reservation(
                name=fields["ReservationName"],
                start=start,
                end=time_in(fields.get("EndTime", "")) or math.inf,
                nodes=int(nodes) if nodes.isdecimal() else 0,
                flags=frozenset(fields.get("Flags", "").split(",")),
            )
        )
    return reservations


def is_waiting_for_maintenance(reason: str) -> bool:
    """Return True for the pending reason of a job whose time limit overlaps a maintenance reservation."""
    return reason.startswith("ReqNodeNotAvail") and "maintenance" in reason
