"""Tests of finding the rank, and the line, that causes a hang of real ranks."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
import torch

from launcher.common.network import free_port
from launcher.common.protocol.exit_causes import Cause
from launcher.common.system import wait_until
from launcher.node.hangs import blamed_rank
from launcher.node.launch_spec import SCRIPT_MODULE, LaunchSpec
from launcher.replica_group.all_ranks import NodeRanks, inspect_all_ranks, launch_ranks, poll_failures, profile_rank
from tests.support.gates import create_key
from tests.support.paths import REPOSITORY
from tests.support.quorum import lighthouse

pytestmark = pytest.mark.torch
RANKS = 4
#: The collectives that have a number before a script's first one. torch 2.13 counts the check of the group's members.
EARLIER_CALLS = int(torch.__version__ < "2.14")


@contextlib.contextmanager
def run_ranks(folder: Path, script: str, ranks: int = RANKS) -> Iterator[list[NodeRanks]]:
    """Start ranks that run ``script``, and yield their nodes."""
    path = folder / "my_train.py"
    path.write_text(textwrap.dedent(script))
    env = {**os.environ, "TFT_DEVICE": "cpu", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(REPOSITORY)}
    env["TFT_KEY_FILE"] = create_key(folder)
    master = f"127.0.0.1:{free_port()}"
    spec = LaunchSpec(
        entry=SCRIPT_MODULE, flags=[str(path)], env=env, folder=str(folder), ranks=ranks, master=master, nodes=["w0"]
    )
    before = dict(os.environ)
    with launch_ranks(spec) as nodes:
        assert os.environ == before, "the ranks' variables must not leak into the next attempt's health check"
        yield nodes


def culprit_message(folder: Path, script: str, expected: str) -> str:
    """Run ``script`` until its ranks hang, and return the message that identifies the culprit.

    ``expected`` is the message to wait for, without the source line. Until it appears, the ranks may be waiting for one
    that is only slow.
    """
    with run_ranks(folder, script) as nodes:

        def ranks_hang() -> bool:
            culprit = blamed_rank.find_culprit(inspect_all_ranks(nodes, with_stacks=False))
            return culprit is not None and culprit.message == expected

        wait_until(ranks_hang, 90)
        culprit = blamed_rank.find_culprit(inspect_all_ranks(nodes, is_last=True))
    assert culprit is not None
    assert "my_train.py" in (folder / f"stacks.{culprit.ranks[0].rank}.txt").read_text()
    return culprit.message


def test_find_culprit_locates_rank_that_hangs_in_c_with_gil(tmp_path: Path) -> None:
    """The rank cannot run Python code, but its source line is still reported."""
    script = """\
    import ctypes, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    for step in range(9):
        if step == 5 and dist.get_rank() == 2:
            ctypes.PyDLL(None).sleep(600)
        dist.all_reduce(torch.ones(4))
    """
    expected = f"rank 2 on w0 did not enter all_reduce {EARLIER_CALLS + 6}"
    assert culprit_message(tmp_path, script, expected) == f"{expected}; it is in my_train.py:5"


def test_slow_rank_is_identified(tmp_path: Path) -> None:
    script = """\
    import time, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    while True:
        time.sleep(0.5 * dist.get_rank())
        dist.all_reduce(torch.ones(4))
    """

    def slow_ranks() -> list[int]:
        blame = blamed_rank.detect_slow_rank(inspect_all_ranks(nodes, with_stacks=False))
        return [rank.rank for rank in blame.ranks] if blame else []

    with run_ranks(tmp_path, script, ranks=2) as nodes:
        assert wait_until(lambda: slow_ranks() == [1], 90)


def test_profile_is_written_to_directory_with_special_characters(tmp_path: Path, hostile_dir: Path) -> None:
    with run_ranks(tmp_path, "import time; time.sleep(600)", ranks=1) as nodes:
        path = hostile_dir / "profile.json"
        assert wait_until(lambda: not profile_rank(nodes, 0, 0.1, str(path)), 90)
    assert json.loads(path.read_text())["traceEvents"]


def test_find_culprit_names_rank_in_mismatched_collective(tmp_path: Path) -> None:
    script = """\
    import torch, torch.distributed as dist
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(4))
    if dist.get_rank() == 1:
        dist.broadcast(torch.ones(4), 1)
        dist.barrier()
    dist.all_reduce(torch.ones(4))
    """
    call = f"{EARLIER_CALLS + 2} of Float[4]"
    expected = f"rank 1 on w0 entered broadcast {call} while the others entered all_reduce {call}"
    assert culprit_message(tmp_path, script, expected).startswith(expected)


def test_find_culprit_names_hung_rank_after_others_time_out(tmp_path: Path) -> None:
    """The timeout is shortened only after the first collective, because a rank may start slowly."""
    script = """\
    import time, torch, torch.distributed as dist
    from datetime import timedelta
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(4))
    dist.group.WORLD._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=1))
    if dist.get_rank() == 3:
        time.sleep(600)
    dist.all_reduce(torch.ones(4))
    """

    with run_ranks(tmp_path, script) as nodes:
        assert wait_until(lambda: len(poll_failures(nodes, 0.0) or ()) == RANKS - 1, 90)
        failures = poll_failures(nodes, 0.0)
        culprit = blamed_rank.find_culprit(inspect_all_ranks(nodes, is_last=True))

    # The first rank to time out closes its connections, so others may fail before their own timeout.
    assert failures
    assert Cause.HANG in {failure.ending.cause for failure in failures}, failures
    assert culprit is not None
    assert culprit.message == "rank 3 on w0 is in my_train.py:7"


def test_find_culprit_blames_hung_rank_not_those_aborted_by_nccl_watchdog(tmp_path: Path) -> None:
    """With gloo, the waiting ranks would raise an exception instead."""
    script = """\
    import os, pathlib, time
    hangs = pathlib.Path(__file__).with_name("hangs")
    if os.environ["RANK"] == "3":
        hangs.touch()
        time.sleep(600)
    while not hangs.exists():
        time.sleep(0.1)
    print("[PG ID 0 PG GUID 0(default_pg) Rank 0] Process group watchdog thread terminated with exception: [Rank 0] "
          "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7, OpType=_ALLGATHER_BASE)", flush=True)
    os.abort()
    """

    with run_ranks(tmp_path, script) as nodes:
        assert wait_until(lambda: len(poll_failures(nodes, 0.0) or ()) == RANKS - 1, 90)
        failures = poll_failures(nodes, 0.0)
        culprit = blamed_rank.find_culprit(inspect_all_ranks(nodes, is_last=True))

    assert failures
    assert {failure.ending.cause for failure in failures} == {Cause.HANG}, failures
    assert culprit is not None
    assert culprit.message == "rank 3 on w0 is in my_train.py:5"


def test_find_culprit_blames_sleeping_or_data_loading_rank_not_those_waiting_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 7 sleeps. All other ranks wait, but torch's Flight Recorder sees only one of their calls."""
    script = """\
    import time, torch, torch.distributed as dist
    from datetime import timedelta
    from torch.utils.data import DataLoader
    from torchft import Manager, ProcessGroupGloo

    def read(*_):
        time.sleep(600)

    limit = timedelta(minutes=5)
    dist.init_process_group("gloo")
    store = dist.distributed_c10d._get_default_store()
    state = {"state_dict": dict, "load_state_dict": lambda state: None}
    manager = Manager(pg=ProcessGroupGloo(), min_replica_size=1, timeout=limit, quorum_timeout=limit, **state)
    manager.start_quorum()
    manager.wait_quorum()
    match dist.get_rank():
        case 0: dist.monitored_barrier(timeout=limit)
        case 1: manager.should_commit()
        case 2: manager.start_quorum()
        case 3: store.get("of another rank")
        case 4: dist.barrier()
        case 5: dist.irecv(torch.ones(1), 7).wait()
        case 6: next(iter(DataLoader([0], num_workers=1, worker_init_fn=read)))
        case 7: read()
    """
    culprits: dict[tuple[int, ...], str] = {}

    def rank_7_is_culprit() -> bool:
        """Find the culprit for each waiting rank separately, and for all of them together."""
        *others, sleeping = inspect_all_ranks(nodes)
        for waiting in (*([rank] for rank in others), others):
            culprit = blamed_rank.find_culprit([*waiting, sleeping])
            assert culprit is not None
            culprits[tuple(rank.rank for rank in waiting)] = str(
                ([rank.rank for rank in culprit.ranks], str(culprit.line))
            )
        return set(culprits.values()) == {"([7], 'my_train.py:7')"}

    with lighthouse(join_timeout_ms=100) as address:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", address)
        with run_ranks(tmp_path, script, ranks=8) as nodes:
            assert wait_until(rank_7_is_culprit, 90), culprits

            # The data loader of rank 6 waits for its worker process, so ranks 0 to 4 wait for rank 6.
            def rank_6_is_culprit() -> bool:
                *others, _, loading, _ = inspect_all_ranks(nodes)
                results = [blamed_rank.find_culprit([waiting_rank, loading]) for waiting_rank in others]
                return all(culprit is not None and culprit.ranks == [loading] for culprit in results)

            assert wait_until(rank_6_is_culprit, 30)


@pytest.mark.parametrize(
    ("missing", "size"),
    [
        ((), "TORCH_FR_BUFFER_SIZE"),
        pytest.param(("_register_handler",), "TORCH_FR_BUFFER_SIZE", marks=pytest.mark.release),
        pytest.param(
            ("_register_handler", "_dump_fr_trace_json"), "TORCH_NCCL_TRACE_BUFFER_SIZE", marks=pytest.mark.release
        ),
    ],
    ids=["torch 2.10", "torch 2.8", "torch 2.4"],
)
def test_debug_server_sets_buffer_size_variable_of_each_torch_version_and_does_not_block_exit(
    tmp_path: Path, missing: Sequence[str], size: str
) -> None:
    """The server may not have started when the rank exits."""
    code = f"""\
    import os
    from launcher.train.runtime.debug_server import serve_debug_requests
    from torch._C import _distributed_c10d
    for name in {missing}:
        delattr(_distributed_c10d, name)
    with serve_debug_requests():
        assert [name for name in os.environ if name.endswith("_BUFFER_SIZE")] == ["{size}"]
        assert os.path.exists("{tmp_path}/0"), "the debug server did not create its socket"
    """
    environment = {**os.environ, "TFT_SOCKETS": str(tmp_path), "RANK": "0"}
    command = [sys.executable, "-c", textwrap.dedent(code)]
    subprocess.run(command, cwd=REPOSITORY, env=environment, check=True, timeout=60)


def test_nccl_flight_recorder_query_selects_gpu_of_rank(tmp_path: Path) -> None:
    """torch handles the query in a new thread, for which CUDA selects GPU 0. CPU builds lack the handler, so the test
    registers one.
    """
    code = """\
    import torch
    from pathlib import Path
    from torch._C import _distributed_c10d
    from launcher.node.hangs.rank_stacks import query_nccl_recorder
    from launcher.train.runtime.debug_server import serve_debug_requests
    chosen = []
    torch.accelerator.is_available, torch.accelerator.device_count = lambda: True, lambda: 8
    torch.accelerator.set_device_index = chosen.append
    def answer(request, response):
        response.set_content(f"{chosen} {request.get_param('onlyactive')}", "text/plain")
        response.set_status(200)
    has_handler = torch.distributed.is_nccl_available()
    if not has_handler:
        _distributed_c10d._register_handler("dump_nccl_trace_json", answer)
    with serve_debug_requests():
        dump = query_nccl_recorder(Path("0"))
    if has_handler:
        assert chosen == [3] and b'"version"' in dump, dump
    else:
        assert dump == b"[3] false"
    """
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "TFT_SOCKETS": str(tmp_path)}
    environment |= {"RANK": "0", "LOCAL_RANK": "3"}
    command = [sys.executable, "-c", textwrap.dedent(code)]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=60)
