"""Remove the stand-ins of absent replica groups from a quorum. See `launcher.lighthouse.roll_call`."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

#: Delay after a rejected quorum, because the next one may be rejected for the same reason.
RETRY_INTERVAL_SECONDS = 0.2


class StandInFilter:
    """Requests quorums for one rank, and returns them as if the absent groups had never been members.

    torchft reconnects the groups only if the quorum ID changes, and the lighthouse keeps the ID if a member turns into
    a stand-in or back. In both cases, the groups report a failed commit, which makes the lighthouse issue a new ID.
    """

    def __init__(self, replica_id: str) -> None:
        self._replica_id = replica_id
        self._quorum_id = -1
        self._member_ids: list[str] = []
        self._had_stand_ins = False

    def request(self, rpc: Callable[..., Any], **arguments: Any) -> Any:
        """Call torchft's blocking quorum ``rpc`` until the quorum is usable, and return it without its stand-ins.

        A quorum is unusable if it reuses an ID for other members, or if `without_stand_ins` rejects it.
        """
        # The handles are the only data of the other members that a response contains, and torchft ignores extra keys.
        handle = json.loads(arguments["reconfigure_handle"]) | {"step": arguments["step"]}
        arguments["reconfigure_handle"] = json.dumps(handle)
        needs_new_id = self._had_stand_ins
        while True:
            response = rpc(**arguments | {"commit_failures": 1} if needs_new_id else arguments)
            quorum = without_stand_ins(response, self._replica_id)
            if quorum is None:
                time.sleep(RETRY_INTERVAL_SECONDS)
            elif quorum.quorum_id != self._quorum_id or quorum.replica_ids == self._member_ids:
                self._quorum_id, self._member_ids = quorum.quorum_id, quorum.replica_ids
                self._had_stand_ins = quorum is not response
                return quorum
            needs_new_id = True


def without_stand_ins(quorum: Any, own_id: str) -> Any:
    """Return torchft's quorum result without its stand-ins, which have no process group handle.

    The result is None if a stand-in has replaced this group's own request. It is also None, on all ranks of all groups,
    if a stand-in has the highest step, because only its absent group then has the latest weights.
    """
    places = [place for place, handle in enumerate(quorum.reconfigure_handles) if handle]
    if len(places) == len(quorum.reconfigure_handles):
        return quorum
    replica_ids = [quorum.replica_ids[place] for place in places]
    handles = [quorum.reconfigure_handles[place] for place in places]
    up_to_date = sum(json.loads(handle).get("step") == quorum.max_step for handle in handles)
    if own_id not in replica_ids or up_to_date < quorum.max_world_size:
        return None

    source = quorum.recover_src_replica_rank
    fields = {name: getattr(quorum, name) for name in dir(quorum) if not name.startswith("_")}
    fields.update(
        replica_ids=replica_ids,
        reconfigure_handles=handles,
        replica_rank=replica_ids.index(own_id),
        replica_world_size=len(places),
        recover_src_replica_rank=None if source is None else places.index(source),
        recover_dst_replica_ranks=[places.index(one) for one in quorum.recover_dst_replica_ranks if one in places],
    )
    return SimpleNamespace(**fields)
