"""The rules by which torchft's lighthouse forms quorums."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from dataclasses import dataclass

from launcher.common.protocol.torchft_adapter import QuorumResponse
from launcher.lighthouse.server import STAND_IN_ADDRESS
from launcher.lighthouse.supervisor import QUORUM_ID_MARGIN


@dataclass
class Request:
    replica_id: str
    step: int
    handle: str = ""
    """Empty for a stand-in."""
    commit_failures: int = 0
    joined_at: float = 0.0
    response: QuorumResponse | None = None


class LighthouseModel:
    def __init__(
        self, clock: Callable[[], float], heartbeat_seconds: float, join_seconds: float, log: Callable[[bytes], object]
    ) -> None:
        self.quorum_id = 0
        self.restarts = 0
        self.members: list[str] = []
        self.heartbeats: dict[str, float] = {}
        self.requests: dict[str, Request] = {}
        self._clock = clock
        self._heartbeat_seconds = heartbeat_seconds
        self._join_seconds = join_seconds
        self._log = log

    def request(self, request: Request) -> None:
        request.joined_at = self.heartbeats[request.replica_id] = self._clock()
        self.requests[request.replica_id] = request
        self._write(f"Received quorum request for replica {request.replica_id}")
        self.tick()

    def tick(self) -> None:
        if not self.requests:
            return
        alive, waiting = self._alive_and_waiting()
        names = [request.replica_id for request in waiting]
        is_fast = self.members and set(self.members) <= set(names)
        if not is_fast:
            if len(waiting) <= len(alive) // 2:
                return
            if len(waiting) < len(alive) and self._clock() - min(r.joined_at for r in waiting) < self._join_seconds:
                return

        self.quorum_id += names != self.members or any(request.commit_failures for request in waiting)
        self.members = names
        left_out = [request for request in self.requests.values() if request.handle and request not in waiting]
        self.requests = {request.replica_id: request for request in left_out}  # The server repeats these.
        self._write(f"Quorum! Quorum {{ quorum_id: {self.quorum_id}, participants: [{_describe(waiting)}] }}")
        for place, request in enumerate(waiting):
            request.response = _response(self.quorum_id, waiting, place)

    def restart(self) -> None:
        """Forget the requests, heartbeats and members, and skip quorum IDs as the supervisor's new server does."""
        self.quorum_id += QUORUM_ID_MARGIN
        self.members, self.heartbeats, self.requests = [], {}, {}
        self.restarts += 1
        self._write("Lighthouse listening on: http://127.0.0.1:1")

    def status(self) -> bytes:
        alive, waiting = self._alive_and_waiting()
        counts = f"[{len(waiting)}/{len(self.requests)} participants healthy][{len(alive)} heartbeating]"
        return f"Current quorum_id: {self.quorum_id} <br>\nNext quorum status: {counts}".encode()

    def _alive_and_waiting(self) -> tuple[list[str], list[Request]]:
        since = self._clock() - self._heartbeat_seconds
        alive = [name for name, seen_at in self.heartbeats.items() if seen_at > since]
        return alive, [self.requests[name] for name in sorted(alive) if name in self.requests]

    def _write(self, text: str) -> None:
        now = datetime.datetime.fromtimestamp(self._clock(), datetime.UTC).replace(tzinfo=None)
        self._log(f"{now.isoformat(timespec='milliseconds')} [INFO] [torchft::lighthouse] - {text}\n".encode())


def _describe(members: list[Request]) -> str:
    return ", ".join(
        f'QuorumMember {{ replica_id: "{each.replica_id}", address: "", '
        f'store_address: "{"store" if each.handle else STAND_IN_ADDRESS}", step: {each.step}, }}'
        for each in members
    )


def _response(quorum_id: int, members: list[Request], place: int) -> QuorumResponse:
    max_step = max(member.step for member in members)
    up_to_date = [number for number, member in enumerate(members) if member.step == max_step]
    return QuorumResponse(
        quorum_id=quorum_id,
        replica_ids=[member.replica_id for member in members],
        reconfigure_handles=[member.handle for member in members],
        replica_rank=place,
        replica_world_size=len(members),
        max_step=max_step,
        max_replica_rank=up_to_date.index(place) if place in up_to_date else None,
        max_world_size=len(up_to_date),
    )
