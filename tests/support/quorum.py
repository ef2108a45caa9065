"""What stands in for the other replica groups, where a test has one rank."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

#: For a manager of torchft in a replica group with one rank.
ONLY_RANK: dict[str, Any] = {
    "rank": 0,
    "world_size": 1,
    "store_addr": "127.0.0.1",
    "hostname": "127.0.0.1",
    "use_async_quorum": False,
    "init_sync": False,
}


class Quorum:
    """A manager of torchft whose quorums come at once, and which has no network.

    A test overrides `add_others`, and what else it is about.
    """

    _quorum_id = 1
    _use_async_quorum = False
    nccl = None

    def __init__(self, groups: int = 1, *, rank: int = 0, step: int = 0) -> None:
        """
        Args:
            rank: place of this group among them.
        """
        self.groups = groups
        self.rank = rank
        self.step = step
        self.error: Exception | None = None
        self.calls: list[str] = []
        """What was asked of it: quorum, commit, or failed."""

    def add_others(self, total: Any, operation: Any) -> None:
        """Add what the other groups have to a sum, in place."""

    def allreduce(self, tensor: Any, reduce_op: Any = None, **more: Any) -> Any:
        from torchft.work import _DummyWork

        self.add_others(tensor, reduce_op)
        return _DummyWork(tensor)

    def start_quorum(self) -> None:
        self.calls.append("quorum")
        self.error = None

    def should_commit(self) -> bool:
        is_done = self.error is None
        self.step += is_done
        self.calls.append("commit" if is_done else "failed")
        return is_done

    def errored(self) -> Exception | None:
        return self.error

    def report_error(self, error: Exception) -> None:
        self.error = error

    def current_step(self) -> int:
        return self.step

    def num_participants(self) -> int:
        return self.groups

    def participating_rank(self) -> int:
        return self.rank

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.step = state["step"]

    def register_state_dict_fn(self, *arguments: Any) -> None: ...
    def allow_state_dict_read(self) -> None: ...
    def disallow_state_dict_read(self) -> None: ...
    def shutdown(self, wait: bool) -> None: ...


class Others:
    """The same rank of the other groups, which answers with what this one says, or with more."""

    num_members = 1
    """As if there were none, when it comes to the network for gradients."""

    def __init__(self) -> None:
        self.are_under_way = False
        self.are_lost = False
        self.settings: list[int] = []

    def allreduce_max(self, said: Any, patience: object) -> None:
        import torch

        del patience
        for settings in self.settings:
            theirs = torch.tensor([0, 0, 0, settings, -settings])  # as version 1.1 says it
            said.copy_(torch.maximum(said, theirs))
        said[1] = max(said[1], self.are_under_way)
        if self.are_lost:
            raise ConnectionError

    def abort(self, errored: bool) -> None: ...


@contextlib.contextmanager
def lighthouse(**options: Any) -> Iterator[str]:
    """A lighthouse of torchft on this machine; yields its address.

    Args:
        options: other than those for groups that never are slow.
    """
    from launcher.lighthouse.server import load_native_module

    usual = {"min_replicas": 1, "heartbeat_timeout_ms": 60_000, "join_timeout_ms": 60_000, "quorum_tick_ms": 50}
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", **{**usual, **options})
    try:
        yield f"http://127.0.0.1:{server.address().rpartition(':')[2]}"
    finally:
        server.shutdown()
