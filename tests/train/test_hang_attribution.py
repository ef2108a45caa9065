"""Real ranks that hang: who is to blame, and where."""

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

from launcher.common.exit_causes import Cause
from launcher.common.network import free_port
from launcher.common.system import wait_until
from launcher.node.launch_spec import SCRIPT_MODULE, LaunchSpec
from launcher.recovery.hangs import blamed_rank
from launcher.replica_group.all_ranks import NodeRanks, inspect_all_ranks, launch_ranks, poll_failures, profile_rank
from tests.support.paths import REPOSITORY
from tests.support.quorum import lighthouse

pytestmark = pytest.mark.torch
RANKS = 4


@contextlib.contextmanager
def training(folder: Path, script: str, ranks: int = RANKS) -> Iterator[list[NodeRanks]]:
    """Ranks that run a script."""
    path = folder / "my_train.py"
    path.write_text(textwrap.dedent(script))
    env = {**os.environ, "TFT_DEVICE": "cpu", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(REPOSITORY)}
    master = f"127.0.0.1:{free_port()}"
    start = LaunchSpec(
        entry=SCRIPT_MODULE, flags=[str(path)], env=env, folder=str(folder), ranks=ranks, master=master, nodes=["w0"]
    )
    before = dict(os.environ)
    with launch_ranks(start) as parts:
        assert os.environ == before, "what the ranks need is not for the health check of the next start"
        yield parts


def blamed(folder: Path, script: str, says: str) -> str:
    """Who is to blame, once the ranks hang.

    Args:
        says: the answer that is expected then, without the line. Before, the ranks may wait for one that is only slow.
    """
    with training(folder, script) as parts:

        def ranks_hang() -> bool:
            found = blamed_rank.find_culprit(inspect_all_ranks(parts, with_stacks=False))
            return found is not None and found.message == says

        wait_until(ranks_hang, 90)
        found = blamed_rank.find_culprit(inspect_all_ranks(parts, is_last=True))
    assert found is not None
    assert "my_train.py" in (folder / f"stacks.{found.ranks[0].rank}.txt").read_text()
    return found.message


def test_a_rank_that_hangs_in_c_and_holds_the_gil_is_named(tmp_path: Path) -> None:
    """It cannot run a line of Python, and all the same its line is known."""
    script = """\
    import ctypes, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    for step in range(9):
        if step == 5 and dist.get_rank() == 2:
            ctypes.PyDLL(None).sleep(600)
        dist.all_reduce(torch.ones(4))
    """
    says = "rank 2 on w0 did not enter all_reduce 6"
    assert blamed(tmp_path, script, says) == f"{says}; it is in my_train.py:5"


def test_a_profile_is_written_whatever_the_folder_is_called(tmp_path: Path, hostile_dir: Path) -> None:
    with training(tmp_path, "import time; time.sleep(600)", ranks=1) as parts:
        path = hostile_dir / "profile.json"
        assert wait_until(lambda: not profile_rank(parts, 0, 0.1, str(path)), 90)
    assert json.loads(path.read_text())["traceEvents"]


def test_a_rank_that_calls_another_collective_is_named(tmp_path: Path) -> None:
    script = """\
    import torch, torch.distributed as dist
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(4))
    if dist.get_rank() == 1:
        dist.broadcast(torch.ones(4), 1)
        dist.barrier()
    dist.all_reduce(torch.ones(4))
    """
    says = "rank 1 on w0 entered broadcast 2 of Float[4] while the others entered all_reduce 2 of Float[4]"
    assert blamed(tmp_path, script, says).startswith(says)


def test_the_others_may_reach_their_time_limit_first(tmp_path: Path) -> None:
    """They fail, and the rank to blame still runs. (The limit is short only when all have met: one may be slow.)"""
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

    with training(tmp_path, script) as parts:
        assert wait_until(lambda: len(poll_failures(parts, 0.0) or ()) == RANKS - 1, 90)
        failures = poll_failures(parts, 0.0)
        found = blamed_rank.find_culprit(inspect_all_ranks(parts, is_last=True))

    # The first one that reaches its limit ends its connections, so that others may fail without having reached theirs.
    assert failures
    assert Cause.HANG in {failure.ending.cause for failure in failures}, failures
    assert found is not None
    assert found.message == "rank 3 on w0 is in my_train.py:7"


def test_ranks_that_torch_aborts_because_they_wait_in_nccl_are_not_to_blame(tmp_path: Path) -> None:
    """With gloo they would raise an exception."""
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

    with training(tmp_path, script) as parts:
        assert wait_until(lambda: len(poll_failures(parts, 0.0) or ()) == RANKS - 1, 90)
        failures = poll_failures(parts, 0.0)
        found = blamed_rank.find_culprit(inspect_all_ranks(parts, is_last=True))

    assert failures
    assert {failure.ending.cause for failure in failures} == {Cause.HANG}, failures
    assert found is not None
    assert found.message == "rank 3 on w0 is in my_train.py:5"


def test_who_waits_for_another_rank_is_not_to_blame_in_whatever_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 7 sleeps. All others wait, and torch records only one of these calls."""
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
    found: dict[tuple[int, ...], str] = {}

    def all_are_there() -> bool:
        """Ask for each of them as if there were no others."""
        *others, sleeps = inspect_all_ranks(parts)
        for waiting in (*([rank] for rank in others), others):
            blame = blamed_rank.find_culprit([*waiting, sleeps])
            assert blame is not None
            found[tuple(rank.rank for rank in waiting)] = str(([rank.rank for rank in blame.ranks], str(blame.line)))
        return set(found.values()) == {"([7], 'my_train.py:7')"}

    with lighthouse(join_timeout_ms=100) as address:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", address)
        with training(tmp_path, script, ranks=8) as parts:
            assert wait_until(all_are_there, 90), found

            # The data loader of rank 6 waits for a process of its own. So ranks 0 to 4 wait for rank 6.
            def rank_6_is_to_blame() -> bool:
                *others, _, loads, _ = inspect_all_ranks(parts)
                blames = [blamed_rank.find_culprit([waits, loads]) for waits in others]
                return all(blame is not None and blame.ranks == [loads] for blame in blames)

            assert wait_until(rank_6_is_to_blame, 30)


@pytest.mark.parametrize(
    ("missing", "size"),
    [
        ((), "TORCH_FR_BUFFER_SIZE"),
        (("_register_handler",), "TORCH_FR_BUFFER_SIZE"),
        (("_register_handler", "_dump_fr_trace_json"), "TORCH_NCCL_TRACE_BUFFER_SIZE"),
    ],
    ids=["torch 2.10", "torch 2.8", "torch 2.4"],
)
def test_a_rank_that_ends_at_once_does_end(tmp_path: Path, missing: Sequence[str], size: str) -> None:
    """The server that answers for it may not have begun."""
    code = f"""\
    import os
    from launcher.train.debug_server import serve_debug_requests
    from torch._C import _distributed_c10d
    for name in {missing}:
        delattr(_distributed_c10d, name)
    with serve_debug_requests():
        assert [name for name in os.environ if name.endswith("_BUFFER_SIZE")] == ["{size}"]
    """
    environment = {**os.environ, "TFT_SOCKETS": str(tmp_path), "RANK": "0"}
    command = [sys.executable, "-c", textwrap.dedent(code)]
    subprocess.run(command, cwd=REPOSITORY, env=environment, check=True, timeout=60)
    assert (tmp_path / "0").is_socket(), "it has answered"


def test_a_question_about_nccl_takes_no_memory_of_another_rank(tmp_path: Path) -> None:
    """torch answers it in a thread of its own, and CUDA gives each new thread GPU 0. A build for CPUs has no such
    answer, so there is another one here."""
    code = """\
    import torch
    from pathlib import Path
    from torch._C import _distributed_c10d
    from launcher.recovery.hangs.rank_stacks import query_nccl_recorder
    from launcher.train.debug_server import serve_debug_requests
    chosen = []
    torch.accelerator.is_available, torch.accelerator.device_count = lambda: True, lambda: 8
    torch.accelerator.set_device_index = chosen.append
    def answer(request, response):
        response.set_content(f"{chosen} {request.get_param('onlyactive')}", "text/plain")
        response.set_status(200)
    _distributed_c10d._register_handler("dump_nccl_trace_json", answer)
    with serve_debug_requests():
        assert query_nccl_recorder(Path("0")) == b"[3] false"
    """
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "TFT_SOCKETS": str(tmp_path)}
    environment |= {"RANK": "0", "LOCAL_RANK": "3"}
    command = [sys.executable, "-c", textwrap.dedent(code)]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=60)
