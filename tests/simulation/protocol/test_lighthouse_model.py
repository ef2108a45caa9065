"""The model forms the same quorums as torchft's lighthouse and manager server, given the same requests."""

from __future__ import annotations

import random
import re
import time
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from launcher.common.protocol.torchft_adapter import QuorumRequest, load_native_module, request_quorum
from launcher.common.system import wait_until
from launcher.train.quorum.manager import read_lighthouse_status
from tests.simulation.protocol.lighthouse_model import LighthouseModel, Request
from tests.support.quorum import lighthouse

pytestmark = pytest.mark.torch
TIMEOUT = timedelta(seconds=60)


class Twins:
    """A real lighthouse and the model. The model's time passes only when a test says so."""

    def __init__(self, url: str, heartbeat_seconds: float, join_seconds: float) -> None:
        self.now = 1.8e9
        self.model = LighthouseModel(lambda: self.now, heartbeat_seconds, join_seconds, lambda line: None)
        self.pending: dict[str, tuple[Request, Future[Any]]] = {}
        self.managers: dict[str, Any] = {}
        self.responses = 0
        self._url = url
        self._pool = ThreadPoolExecutor(8)

    def start(self, name: str) -> None:
        self.managers[name] = load_native_module().ManagerServer(
            replica_id=name, lighthouse_addr=self._url, hostname="127.0.0.1", bind="127.0.0.1:0", store_addr=name,
            world_size=1, heartbeat_interval=timedelta(seconds=0.05), connect_timeout=TIMEOUT, quorum_retries=0,
        )  # fmt: skip
        self.model.heartbeats[name] = self.now
        self.compare()

    def request(self, name: str, step: int, failures: int = 0) -> None:
        client = load_native_module().ManagerClient(self.managers[name].address(), connect_timeout=TIMEOUT)
        request = Request(name, step, f"handle of {name}", failures)
        sent = QuorumRequest(0, step, failures, request.handle, TIMEOUT)
        self.pending[name] = request, self._pool.submit(request_quorum, client, sent)
        self.model.request(request)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.model.heartbeats |= dict.fromkeys(self.managers, self.now)
        self.model.tick()

    def compare(self) -> None:
        def numbers(page: bytes) -> list[bytes]:
            return re.findall(rb"Current quorum_id: \d+|\[\d+/\d+ participants|\[\d+ heartbeating", page)

        expected = numbers(self.model.status())
        assert wait_until(lambda: numbers(read_lighthouse_status(self._url)) == expected, 30, interval=0.01), expected
        for name, (request, future) in list(self.pending.items()):
            if request.response is None:
                assert not future.done()
                continue
            assert future.result(30) == request.response
            self.responses += 1
            del self.pending[name]

    def shut_down(self) -> None:
        for manager in self.managers.values():
            manager.shutdown()
        self._pool.shutdown(wait=False)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("join_seconds", [0, 600])
def test_model_matches_real_lighthouse_on_random_requests(seed: int, join_seconds: int) -> None:
    rng = random.Random(seed)
    with lighthouse(join_timeout_ms=1000 * join_seconds, heartbeat_timeout_ms=600_000) as url:
        twins = Twins(url, 600, join_seconds)
        for turn in range(40):
            if turn % 8 == 0:
                twins.start(f"replica_{rng.randrange(10)}:{turn}")
            twins.request(rng.choice(sorted(twins.managers.keys() - twins.pending)), rng.randrange(3), turn % 7 == 0)
            twins.compare()
        for name in sorted(twins.managers.keys() - twins.pending) if twins.pending else ():
            if twins.pending:
                twins.request(name, 0)
                twins.compare()
        twins.shut_down()
    assert twins.responses >= 40


def test_model_matches_real_lighthouse_when_heartbeat_and_join_timeouts_expire() -> None:
    with lighthouse(join_timeout_ms=3000, heartbeat_timeout_ms=3000) as url:
        twins = Twins(url, 3, 3)
        for name in "abc":
            twins.start(name)
        started = time.monotonic()
        twins.request("a", 1)
        twins.request("b", 2)
        twins.advance(3)
        twins.compare()
        assert twins.model.members == ["a", "b"]
        assert time.monotonic() - started >= 3

        twins.request("c", 0)  # It is no majority until the heartbeats of the others expire.
        twins.compare()
        for name in "ab":
            twins.managers.pop(name).shutdown()
        twins.advance(3)
        twins.compare()
        assert twins.model.members == ["c"]
        twins.shut_down()
