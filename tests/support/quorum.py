"""Fakes of the other replica groups, for tests with one rank."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

#: The arguments of a torchft manager in a replica group with one rank.
ONLY_RANK: dict[str, Any] = {
    "rank": 0,
    "world_size": 1,
    "store_addr": "127.0.0.1",
    "hostname": "127.0.0.1",
    "use_async_quorum": False,
    "init_sync": False,
}


class FakeManager:
    """A torchft manager without a network, whose quorums form immediately.

    Tests override `add_others` and any other method that they exercise.
    """

    quorum_id = 1
    _use_async_quorum = False
    nccl = None

    def __init__(self, groups: int = 1, *, rank: int = 0, step: int = 0) -> None:
        """Create the manager. ``rank`` is the index of this group among the ``groups`` participants."""
        self.source_by_receiver: dict[int, int] = {}
        self.groups = groups
        self.rank = rank
        self.step = step
        self.error: Exception | None = None
        self.calls: list[str] = []
        """One entry per call: "quorum", "commit", or "failed" for a failed commit."""

    @property
    def replica_ids(self) -> list[str]:
        return [f"replica_{number}:id" for number in range(self.groups)]

    def add_others(self, total: Any, operation: Any) -> None:
        """Add the other groups' contributions to ``total``, in place."""

    def allreduce(self, tensor: Any, reduce_op: Any = None, **kwargs: Any) -> Any:
        from torchft.work import _DummyWork

        self.add_others(tensor, reduce_op)
        return _DummyWork(tensor)

    def start_quorum(self, weights_digest: int = 0) -> None:
        self.calls.append("quorum")
        self.error = None

    def commit_and_sum(self, words: Any) -> tuple[bool, Any]:
        return self.should_commit(), words

    def should_commit(self) -> bool:
        is_committed = self.error is None
        self.step += is_committed
        self.calls.append("commit" if is_committed else "failed")
        return is_committed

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


class FakePeers:
    """A process group with the same rank of the other groups. By default, the peers send the same values."""

    peer_watch: Any = None
    member_ids = frozenset[str]()
    num_members = 1
    """The gradient network behaves as if there were no peers."""

    def __init__(self) -> None:
        self.has_trained = False
        self.are_lost = False
        self.settings: list[int] = []

    def allreduce_max(self, values: Any, timeout: object) -> None:
        import torch

        del timeout
        for settings in self.settings:
            peer_values = torch.tensor([0, 0, 0, settings, -settings])  # The message format of version 1.1.
            values.copy_(torch.maximum(values, peer_values))
        values[1] = max(values[1], self.has_trained)
        if self.are_lost:
            raise ConnectionError

    def abort(self, errored: bool) -> None: ...


@contextlib.contextmanager
def lighthouse(**options: Any) -> Iterator[str]:
    """Run a torchft lighthouse on loopback, and yield its URL.

    Args:
        options: Overrides of the defaults, whose timeouts are long enough that no group is ever dropped.
    """
    from launcher.common.protocol.torchft_adapter import load_native_module

    defaults = {"min_replicas": 1, "heartbeat_timeout_ms": 60_000, "join_timeout_ms": 60_000, "quorum_tick_ms": 50}
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", **{**defaults, **options})
    try:
        yield f"http://127.0.0.1:{server.address().rpartition(':')[2]}"
    finally:
        server.shutdown()
