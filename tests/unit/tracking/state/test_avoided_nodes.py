"""The invariants of node retries."""

import math
import random

import pytest

from launcher.config.settings import Settings
from launcher.tracking.state.avoided_nodes import (
    BAD_NODE_WINDOW_SECONDS,
    RETRY_BACKOFF_SECONDS,
    AvoidedNode,
    after_failure,
    after_request,
)
from launcher.tracking.state.requeues import MAX_REQUEUES


@pytest.mark.parametrize("seed", range(20))
def test_only_a_failure_that_may_pass_allows_a_retry(seed):
    rng = random.Random(seed)
    node, t, requested_at, is_suspect = None, 0.0, -math.inf, False
    for _ in range(40):
        kind = rng.choices(["failure", "request", "wrong results"], [30, 8, 1])[0]
        if kind == "failure":
            node = after_failure(node, t)
        elif kind == "request":
            node, requested_at = after_request(node, t), t
        else:
            node, is_suspect = AvoidedNode(t, has_wrong_results=True), True
        assert node.is_excluded(t + RETRY_BACKOFF_SECONDS, waiting_since=0)
        assert node.is_excluded(t + BAD_NODE_WINDOW_SECONDS - 1, waiting_since=math.inf), "a new task avoids the node"

        t += rng.choice([1, 200, 400, 1000, 4000, 10**5])
        if is_suspect or t - requested_at < BAD_NODE_WINDOW_SECONDS:
            assert node.is_excluded(t, waiting_since=0)


def test_retries_start_early_but_use_up_the_requeues_no_sooner_than_full_windows():
    node, t, retries = None, 0.0, []
    for _ in range(min(MAX_REQUEUES, Settings().requeues)):
        for _group in range(8):
            node = after_failure(node, t)
        while node.is_excluded(t, waiting_since=0):
            t += 10
        retries.append(t)
    assert retries[0] < 360
    assert retries[-1] >= len(retries) * BAD_NODE_WINDOW_SECONDS


def test_failures_that_are_days_apart_do_not_lengthen_the_wait():
    node = after_failure(after_failure(None, 0.0), 86400.0)
    assert node.backoff_seconds == RETRY_BACKOFF_SECONDS
