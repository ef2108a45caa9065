"""Only rank 0 reads the failed heals of earlier attempts, but all ranks back off together."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from launcher.common.events.event_types import HealingEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.protocol.exit_causes import RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.membership import heal_wait
from launcher.train.rank import StopRequest
from launcher.train.runtime.recorder import Recorder
from tests.support.quorum import lighthouse
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def try_heal_before_and_after_backoff(events: Path, address: str, rank: int) -> list[bool]:
    os.environ["TORCHFT_LIGHTHOUSE"] = address
    recorder = Recorder(None, replica=1, rank=rank, attempt=2)
    waiter = heal_wait.HealWaiter(recorder, StopRequest(), RankSettings(events_file=str(events)), timedelta)

    def try_heal() -> bool:
        try:
            with waiter.count_heal():
                return True
        except RankExit:
            return False

    before = try_heal()
    with patch.object(heal_wait, "BACKOFF_POLL_SECONDS", 0.05):
        waiter.back_off()  # Rank 0 ends the wait, because no other group is alive.
    return [before, try_heal()]


def test_no_rank_heals_before_the_backoff_and_all_ranks_heal_after_it(tmp_path: Path) -> None:
    events = tmp_path / "events.jsonl"
    record_event(events, HealingEvent(tries=2, stalled=1000.0, retry_at=time.time() + 3600, ended=True), replica=1)
    with lighthouse() as address:
        assert run_on_ranks(2, partial(try_heal_before_and_after_backoff, events, address)) == [[False, True]] * 2
