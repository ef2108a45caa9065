"""The lines of ordinary steps that the built-in trainer keeps in its logs."""

from __future__ import annotations

import logging
import time

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.tracking.watcher import Watcher
from launcher.train.runtime.torchft_records import omit_routine_messages

MANAGER = logging.getLogger("torchft.manager")


@pytest.fixture(autouse=True)
def _restore_loggers(monkeypatch):
    for logger in MANAGER, logging.getLogger():
        monkeypatch.setattr(logger, "filters", [])


def train(first, last):
    for step in range(first, last + 1):
        MANAGER.info(f"[replica_0:a/0 - step {step - 1}] should_commit=True enough_replicas=True, errored=None")
        if step % 10 == 0:
            logging.getLogger().info(f"\x1b[31mstep: {step:2}  \x1b[32mloss:  3.62507  \x1b[34mtps: 1,377")


def test_first_rank_logs_failures_recoveries_and_the_steps_with_a_loss(caplog):
    caplog.set_level(logging.INFO)
    omit_routine_messages(is_first_rank=True, commit_interval=10)
    train(1, 14)
    MANAGER.info("[replica_0:a/0 - step 14] should_commit=False enough_replicas=True, errored=lost")
    train(15, 25)

    commits = [
        message.partition(" - ")[2].partition(" enough")[0] for message in caplog.messages if "commit" in message
    ]
    assert commits == [
        "step 0] should_commit=True",
        "step 9] should_commit=True",
        "step 14] should_commit=False",
        "step 14] should_commit=True",
        "step 19] should_commit=True",
    ]
    assert caplog.text.count("loss:") == 2


def test_other_ranks_log_few_steps_but_all_other_messages(caplog):
    caplog.set_level(logging.INFO)
    omit_routine_messages(is_first_rank=False, commit_interval=10)
    train(1, 1500)
    logging.getLogger().info("validate step: 1500  loss:  3.1")
    assert [message.split()[1] for message in caplog.messages] == ["10", "1010", "step:"]


@pytest.mark.parametrize(("step_seconds", "latest_step"), [(1.4, 200), (20.0, 208), (60.0, 209)])
def test_monitor_follows_the_first_ranks_log(caplog, tmp_path, step_seconds, latest_step):
    def set_time(record):
        record.created = time.time() - (210 - step) * step_seconds
        return True

    for logger in MANAGER, logging.getLogger():
        logger.addFilter(set_time)
    caplog.set_level(logging.INFO)
    omit_routine_messages(is_first_rank=True, commit_interval=10)
    step = 0
    MANAGER.info("[replica_0:a/0 - step 0] reconfiguring for quorum_id=1")
    for step in range(1, 210):
        train(step, step)
    formatter = logging.Formatter("[titan] %(asctime)s - %(name)s - %(levelname)s - %(message)s\n")
    log = tmp_path / "tft-1_0.out"
    log.write_text("".join(map(formatter.format, caplog.records)))

    with Watcher.for_log_files(None, [log]) as watcher:
        watcher.poll()
        assert (watcher.state.step, watcher.state.step_unit) == (latest_step, "step")
        assert not watcher.snapshot().is_stalled
        assert [finding.kind for finding in diagnose(watcher.snapshot())] == ["losses_unknown"]  # No lighthouse log.
