"""Tests of a user's torchft script with a real lighthouse: what the launcher provides, and which events it records."""

from __future__ import annotations

import inspect
import json
import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.common.events import parse_event
from launcher.common.system import process_identity, wait_until
from launcher.tracking.state.event_handlers import apply_event
from launcher.tracking.state.run_state import RunState
from launcher.train.runtime import injected_faults
from tests.support.gates import create_key
from tests.support.numa import assert_rank_binds_to_numa_node_of_its_gpu
from tests.support.paths import REPOSITORY
from tests.support.quorum import lighthouse
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default"), pytest.mark.timeout(240)]

#: A group that trains alone. It disables torchft's loggers, and its replica ID has no group number.
TRAINING = """
import logging.config, sys
import torch
from torchft import Manager, ProcessGroupGloo
logging.config.dictConfig({"version": 1})
state = {"state_dict": dict, "load_state_dict": lambda state: None}
manager = Manager(pg=ProcessGroupGloo(), min_replica_size=1, replica_id="mine", **state)
while manager.current_step() < 3:
    manager.start_quorum()
    manager.allreduce(torch.ones(1)).wait()
    manager.should_commit()
    manager.allow_state_dict_read()  # as LocalSGD does after each step
print("in the quorum as", manager._store.get("replica_id").decode())
print("sends along", *manager._manager_state_dict()["user"])
sys.exit(0)
"""

#: A DiLoCo group that is about to start its local steps.
DILOCO = """
import torch
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo
state = {"state_dict": dict, "load_state_dict": lambda state: None}
manager = Manager(pg=ProcessGroupGloo(), min_replica_size=1, use_async_quorum=False, **state)
model = torch.nn.Linear(2, 2)
inner, outer = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
DiLoCo(manager, [model], inner, outer, sync_every=2)
print("sends along", *manager._manager_state_dict()["user"])
print("from", manager._checkpoint_transport.metadata())

import torchft.process_group as groups
from torchft import ProcessGroupNCCL
print("groups of", ProcessGroupNCCL.__module__, groups.ProcessGroupNCCL is ProcessGroupNCCL)
print("stores of", groups.TCPStore.__module__)
"""


def test_rank_is_bound_to_numa_node_of_its_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    assert_rank_binds_to_numa_node_of_its_gpu(monkeypatch)


@pytest.fixture
def lighthouse_address() -> Iterator[str]:
    with lighthouse(join_timeout_ms=100) as address:
        yield address


#: A minimal launcher that restarts the ranks until they succeed or the attempts are used up.
LAUNCHER = """
import os, sys
from launcher.replica_group.all_ranks import launch_ranks, poll_failures
from launcher.common.network import free_port
from launcher.node.launch_spec import SCRIPT_MODULE, LaunchSpec
from tests.support.waiting import eventually
(logs, starts, *flags), shell = sys.argv[1:], dict(os.environ)
for attempt in range(1, int(starts) + 1):
    env = {"TFT_ATTEMPT": str(attempt), **shell}
    start = LaunchSpec(entry=SCRIPT_MODULE, flags=flags, env=env, folder=f"{logs}/{attempt}", ranks=1, nodes=["here"],
                  master=f"localhost:{free_port()}")
    with launch_ranks(start) as parts:
        while (failures := poll_failures(parts, 1.0)) is None: pass
    if not failures: sys.exit()
    print(failures[0].reason, file=sys.stderr)
sys.exit(1)
"""


class Group:
    """Replica group 1 of a run, which runs a script."""

    def __init__(self, folder: Path, text: str, starts: int = 1, **env: str) -> None:
        self.events_file = folder / "events.jsonl"
        self.ranks = folder / "ranks" / "1"
        self.script = folder / "my train.py"
        self.script.write_text(textwrap.dedent(text))
        args = [str(self.ranks.parent), str(starts), str(self.script), "--n"]
        self.argv = [sys.executable, "-c", LAUNCHER, *args]
        self.env = {
            **{name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ},
            "TFT_DEVICE": "cpu",
            "TFT_EVENTS": str(self.events_file),
            "TFT_KEY_FILE": create_key(folder),
            "REPLICA_GROUP_ID": "1",
            "OMP_NUM_THREADS": "1",
            "TORCH_CPP_LOG_LEVEL": "ERROR",  # torch warns about addresses without a host name.
            **env,
        }

    def run(self) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.argv, cwd=REPOSITORY, env=self.env, capture_output=True, text=True, timeout=200, check=False
        )

    def events(self) -> list[dict[str, Any]]:
        return list(map(json.loads, self.events_file.read_text().splitlines()))


@pytest.mark.release
def test_sigterm_terminates_forked_child_of_script_but_not_rank_itself(tmp_path: Path) -> None:
    """A pool stops its workers with SIGTERM. Only the rank itself treats that signal as a request to leave."""
    script = """if True:
        import multiprocessing, signal, time
        signal.signal(signal.SIGTERM, (lambda before: lambda *args: before(*args))(signal.getsignal(signal.SIGTERM)))
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60])
        child.start()
        child.terminate()
        child.join(20)
        signal.raise_signal(signal.SIGTERM)
        print("ended by", child.exitcode)
    """
    group = Group(tmp_path, script)
    result = group.run()
    assert "ended by -15" in result.stdout, result.stderr
    assert "leave" not in [event["kind"] for event in group.events()]


def test_torchft_script_records_start_ready_quorum_commit_and_end_events(
    lighthouse_address: str, tmp_path: Path
) -> None:
    group = Group(tmp_path, TRAINING, TORCHFT_LIGHTHOUSE=lighthouse_address, TFT_MIN_STEP_SECONDS="0.3")

    result = group.run()
    assert result.returncode == 0, result.stderr

    events = group.events()
    kinds = [event["kind"] for event in events]
    assert "progress" in kinds  # once, or more often on a slow machine
    others = [kind for kind in kinds if kind != "progress"]
    assert others == ["start", "ready", "quorum", "commit", "commit", "commit", "end"]

    commits = [event for event in events if event["kind"] == "commit"]
    assert [(event["step"], event["committed"]) for event in commits] == [(0, True), (1, True), (2, True)]
    # The second step begins after the first commit, and ends before the third one.
    assert commits[2]["t"] - commits[0]["t"] >= 0.29, "a step should last at least TFT_MIN_STEP_SECONDS"
    assert "in the quorum as replica_1:" in result.stdout
    assert "sends along default tft" in result.stdout  # Lets a healing group identify its source.

    # After the end event, leaving the quorum does not count as a failure.
    state = RunState(2)
    for line in group.events_file.read_bytes().splitlines():
        event = parse_event(line)
        assert event is not None
        apply_event(state, event)
    assert state.groups[1].latest_attempt.ended_cleanly


@pytest.mark.release
def test_diloco_script_heals_global_weights_over_gradient_network_and_uses_launchers_nccl_group(
    lighthouse_address: str, tmp_path: Path
) -> None:
    from torchft.checkpointing import HTTPTransport

    result = Group(tmp_path, DILOCO, TORCHFT_LIGHTHOUSE=lighthouse_address, GLOO_SOCKET_IFNAME="lo").run()
    assert result.returncode == 0, result.stderr
    # A group that healed without the global weights would corrupt the next sync of all groups.
    assert "sends along default tft StreamingDiLoCoFragment_0" in result.stdout
    # The heal uses the same network as the gradients.
    assert re.search(r"^from http://127\.0\.0\.1:\d+/checkpoint/$", result.stdout, re.MULTILINE), result.stderr
    assert "host" not in str(inspect.signature(HTTPTransport)), (
        "torchft now accepts the address, so the workaround can be removed"
    )
    # After a failed all-reduce, torchft's NCCL groups leave a timer that aborts later quorums.
    assert "groups of launcher.train.exchange.nccl True" in result.stdout
    assert "stores of launcher.train.gate.patches" in result.stdout


def test_script_group_fails_if_only_some_ranks_healed() -> None:
    """torchft assumes that all ranks are at one rank's step, so the others would continue with stale weights."""
    from torch.distributed import HashStore

    from launcher.train.script import ScriptManager

    store = HashStore()

    def rank_at(step: int, number: int) -> ScriptManager:
        manager = ScriptManager.__new__(ScriptManager)
        manager.__dict__.update(
            _group_rank=number,
            _step=step,
            _store=store,
            _quorum_timeout=timedelta(seconds=5),
            _quorum_count=0,
            _run_may_have_finished=False,
            _stop_request=SimpleNamespace(is_set=False),
        )
        return manager

    assert not rank_at(7, number=0)._agree_on_leaving()
    assert not rank_at(7, number=1)._agree_on_leaving()
    with pytest.raises(RuntimeError, match="only some ranks"):
        rank_at(0, number=2)._agree_on_leaving()


EXIT_REASONS = {
    "raise ValueError(f'no data in {sys.argv[1]}')": "1: ValueError: no data in --n (at {script}:2)",
    "try: import nosuch\nexcept ImportError: raise KeyError('chained')": (
        "1: KeyError: 'chained' (after ModuleNotFoundError: No module named 'nosuch') (at {script}:2)"
    ),
    "sys.exit('error: no data')": "1: error: no data",
    "import argparse\nargparse.ArgumentParser('x').parse_args()": "2: x: error: unrecognized arguments: --n",
}


def test_script_exit_reason_reaches_launcher(tmp_path: Path) -> None:
    text = f"import os, sys\nexec({list(EXIT_REASONS)}[int(os.environ['TFT_ATTEMPT']) - 1])"
    group = Group(tmp_path, text, starts=len(EXIT_REASONS))
    result = group.run()
    assert result.returncode == 1
    expected = [reason.format(script=tmp_path / "my train.py") for reason in EXIT_REASONS.values()]
    assert re.findall(r"exited with code (.*)", result.stderr) == expected
    for attempt, reason in enumerate(EXIT_REASONS.values(), 1):
        assert reason[3:].partition(" (")[0] in (group.ranks.with_name(str(attempt)) / "0.log").read_text()
    assert [event["kind"] for event in group.events()] == ["start"] * len(EXIT_REASONS)


def test_torch_import_error_in_rank_is_reported_as_exit_reason(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('no libcudart.so')")
    result = Group(tmp_path, "", PYTHONPATH=str(tmp_path)).run()
    assert result.stderr.endswith(f"exited with code 1: ImportError: no libcudart.so (at {tmp_path}/torch.py:1)\n")


@pytest.mark.parametrize("steps", [pytest.param(0, marks=pytest.mark.release), 1])
def test_script_group_leaves_once_run_has_finished(lighthouse_address: str, tmp_path: Path, steps: int) -> None:
    """The other groups may also finish between this group's first check and its quorum."""
    finish = f"    if manager.current_step() == {steps}: open({str(tmp_path / 'finished')!r}, 'w')\n"
    group = Group(
        tmp_path,
        TRAINING.replace("    manager.start_quorum()", f"{finish}    manager.start_quorum()"),
        TORCHFT_LIGHTHOUSE=lighthouse_address,
        TFT_ATTEMPT="2",
        TFT_FINISHED=str(tmp_path / "finished"),
    )

    result = group.run()
    assert result.returncode == 0, result.stderr
    assert "leave" in [event["kind"] for event in group.events()]
    assert len([event for event in group.events() if event["kind"] == "commit"]) == steps


def test_restart_reuses_preloaded_packages_but_reimports_user_modules(tmp_path: Path) -> None:
    (tmp_path / "beside.py").write_text("import os\nattempt = os.environ['TFT_ATTEMPT']\n")
    (tmp_path / "yaml.py").write_text("of = 'mine'\n")  # hides a package
    group = Group(
        tmp_path,
        """
        import sys
        done = sorted({"torchft", "beside", "yaml"} & set(sys.modules))
        import atexit, json, multiprocessing, os, random
        import numpy, yaml, beside
        assert os.environ["CUDA_VISIBLE_DEVICES"] == ""
        assert multiprocessing.get_start_method() == "fork"
        atexit.register(print, "the end")
        print(json.dumps([os.getppid(), numpy.random.rand()]), *done, beside.attempt, yaml.of)
        sys.exit(beside.attempt == "1")
        """,
        starts=2,
    )

    result = group.run()
    assert result.returncode == 0, result.stderr
    (first, first_output), (second, second_output) = re.findall(r"^(\[.*?\]) (.*)", result.stdout, re.MULTILINE)
    assert (first_output, second_output) == ("torchft 1 mine", "torchft 2 mine")
    (parent, number), (second_parent, second_number) = json.loads(first), json.loads(second)
    assert parent == second_parent, "both are forked from one process"
    assert number != second_number
    assert result.stdout.count("the end") == 2


@pytest.mark.release
def test_rank_starts_without_fork_server_if_preload_initializes_cuda(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "if 'forkserver' in str(sys.orig_argv):\n"
        "    import torch\n"
        "    torch.cuda._is_in_bad_fork = lambda: True\n"
    )
    text = "import sys; print('forkserver' in str(sys.orig_argv), sys.argv[1])"
    result = Group(tmp_path, text, PYTHONPATH=str(tmp_path)).run()
    assert result.stdout == "False --n\n", result.stderr


@pytest.mark.release
def test_hung_script_dumps_stacks_on_sigquit_and_exits_when_launcher_is_killed(tmp_path: Path) -> None:
    group = Group(tmp_path, "import time\nwhile True: time.sleep(0.1)")
    log = (tmp_path / "log").open("w")
    with log, subprocess.Popen(group.argv, cwd=REPOSITORY, env=group.env, stdout=log) as launcher:
        try:
            eventually(lambda: group.events_file.exists() and group.events_file.read_text(), 60, "the rank starts")
            (start,) = group.events()

            os.kill(start["pid"], injected_faults.HANG)

            def shows_drill() -> bool:
                os.kill(start["pid"], signal.SIGQUIT)
                return "train/runtime/injected_faults.py" in (group.ranks / "stacks.0.txt").read_text()

            assert wait_until(shows_drill, 30)
        finally:
            launcher.kill()

    eventually(lambda: not process_identity(start["pid"]), 10, "the rank exits with its launcher")
