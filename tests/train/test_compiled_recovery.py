"""A compiled model recovers like an eager one, also if the joiner has to compile it again.

The test runs this file as a program, because the ranks come from a fork server that lasts as long as its process.
"""

import json
import os
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from launcher.common.compiler import MISSING_COMPILER
from launcher.common.protocol.exit_causes import Cause, ExitInfo, RankExit
from launcher.common.system import wait_until
from launcher.train.runtime.device_checks import explain_missing_compiler
from tests.gpu.training import weights
from tests.support.data_files import write_tokens
from tests.support.forked_groups import latest_step, run_as_program, start_group, stop
from tests.support.quorum import lighthouse
from tests.support.rank_processes import run_in_processes

pytestmark = pytest.mark.torch
GROUPS, VICTIM = 3, 1
TIMEOUT_SECONDS = 600


def events(folder, group, kind, attempt=1):
    recorded = map(json.loads, (folder / f"{group}.jsonl").read_text().splitlines())
    return [event for event in recorded if event["kind"] == kind and event["attempt"] == attempt]


def compile_times(folder, group, attempt):
    return sorted(map(float, (folder / f"{group}.{attempt}.compiled").read_text().split()))


def assert_nothing_compiles_after_the_warm_up(folder):
    assert events(folder, VICTIM, "heal", attempt=2)
    for group, attempt in [(0, 1), (2, 1), (VICTIM, 2)]:
        assert compile_times(folder, group, attempt)[-1] < events(folder, group, "quorum", attempt)[0]["t"]


@pytest.mark.release
@pytest.mark.timeout(1500)
def test_joiner_with_an_empty_cache_stalls_no_group_and_does_not_change_the_weights(tmp_path):
    run_as_program(__name__, tmp_path)
    folder = tmp_path / "kill"

    actual, expected = weights(folder), weights(tmp_path / "reference")
    assert actual == {key: expected[key] for key in actual}
    assert events(folder, VICTIM, "weights", attempt=2)
    assert list((tmp_path / "cache-2").rglob("*.so")), "the joiner did not build its own kernels"
    assert_nothing_compiles_after_the_warm_up(folder)

    start, *_, end = compile_times(folder, VICTIM, 2)
    commits = [event["t"] for event in events(folder, 0, "commit") if event["committed"] and start < event["t"] < end]
    assert max(later - earlier for earlier, later in pairwise([start, *commits, end])) < (end - start) / 2


@pytest.mark.release
@pytest.mark.timeout(600)
def test_smaller_elastic_batch_recompiles_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_FLAGS", "--training.batch_schedule=elastic --compile.backend=aot_eager")
    run_as_program(__name__, tmp_path)
    assert len(events(tmp_path / "kill", 0, "batch")) > 1
    assert_nothing_compiles_after_the_warm_up(tmp_path / "kill")


def compile_without_compiler(_):
    import torch
    from torch._inductor import config, utils

    os.environ["CXX"] = "absent-g++"
    config.cpp.cxx = ("absent-g++",)
    with utils.fresh_cache(), pytest.raises(RankExit) as raised, explain_missing_compiler("cpu"):
        torch.compile(torch.sin)(torch.ones(1))
    return raised.value.exit_info, str(raised.value)


def test_node_without_a_compiler_gets_one_error_line():
    ((exit_info, message),) = run_in_processes(1, compile_without_compiler)
    assert exit_info == ExitInfo(cause=Cause.ENVIRONMENT, error=MISSING_COMPILER)
    assert "lacks absent-g++" in message
    assert "\n" not in message


def start(folder, address, groups, number, attempt=1):
    flags = ["--compile.enable", "--experimental.custom_import=tests.train.compile_times"]
    env = {
        "COMPILE_TIMES": str(folder / f"{number}.{attempt}.compiled"),
        "TORCHINDUCTOR_CACHE_DIR": str(folder.parent / f"cache-{attempt}"),
        "TORCHINDUCTOR_COMPILE_THREADS": "1",
        "TFT_MIN_STEP_SECONDS": "1" if groups > 1 else "0",  # Leaves the CPUs to the compiler.
    }
    flags += ["--comm.init_timeout_seconds=600", *os.environ.get("TEST_FLAGS", "").split()]
    return start_group(folder, address, groups, number, attempt, flags=flags, env=env)


def wait_for_step(folder, group, step):
    assert wait_until(lambda: latest_step(folder, group) >= step, TIMEOUT_SECONDS, interval=0.5), (group, step)


def train_reference(folder, last_step):
    with lighthouse() as address:
        group = start(folder, address, 1, 0)
        wait_for_step(folder, 0, last_step)
        stop(group)


def train_with_kill(folder):
    with lighthouse(heartbeat_timeout_ms=2500, join_timeout_ms=5000) as address:
        groups = [start(folder, address, GROUPS, number) for number in range(GROUPS)]
        for number in range(GROUPS):
            wait_for_step(folder, number, 3)
        stop(groups[VICTIM])
        wait_for_step(folder, 0, latest_step(folder, 0) + 2)
        groups[VICTIM] = start(folder, address, GROUPS, VICTIM, attempt=2)
        wait_for_step(folder, VICTIM, latest_step(folder, 0) + 1)
        wait_for_step(folder, VICTIM, latest_step(folder, 0) + 3)
        stop(*groups)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    write_tokens(root / "data" / "tokens", [n * n % 2048 for n in range(5000)])
    train_reference(root / "fills-cache", 1)
    train_with_kill(root / "kill")
    train_reference(root / "reference", latest_step(root / "kill", 0) + 3)
