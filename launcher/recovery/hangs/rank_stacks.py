"""Asks the ranks of this node what they do.

Each rank listens on a Unix socket (`launcher/train/debug_server.py`). The folder of the sockets is on this node, and
only its owner can enter it: the ranks answer everybody who reaches them.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import tempfile
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from launcher.common.parent import descendants, proc_stat
from launcher.recovery.hangs import blamed_rank
from launcher.recovery.hangs.blamed_rank import CollectiveCall, RankSnapshot, StackFrame, WaitTarget
from launcher.train.debug_server import BACKGROUND_GROUP_DESC, COLLECTIVES_HANDLER, NCCL_TRACE_HANDLER, PROFILE_HANDLER

#: Where node-local folders are, the best place first: it has room when a disk is full. The last one may have a long
#: path, and the path of a socket has 107 bytes at most.
SOCKET_DIR_CANDIDATES = ("/dev/shm", "/tmp", tempfile.gettempdir())  # noqa: S108
#: Seconds for a rank to answer. It needs a hundredth of one.
RESPONSE_TIMEOUT_SECONDS = 2.5
#: Seconds for which a file with stacks must not grow to be whole.
DUMP_SETTLE_SECONDS = 0.1
#: Question for how often, and since when, each function of torch has waited; and what the names of those begin with
#: that wait for what another rank puts into a store.
WAIT_COUNTERS_HANDLER, STORE_COUNTER_PREFIX = "wait_counter_values", "pytorch.wait_counter.TCPStore__"
#: What the names of collectives begin with that NCCL carries, and those of process groups that torchft has made for it.
NCCL, TORCHFT_GROUP_PREFIX = "nccl", "torchft_"
#: Seconds for a rank to write a profile: for each second of it, and beside that.
PROFILE_TIMEOUT_FACTOR, PROFILE_TIMEOUT_BASE_SECONDS = 10.0, 30.0
#: What torch writes before it aborts a rank: because of its GPU, because NCCL has failed, or because the rank has
#: waited for another one in NCCL until the time limit. (With gloo, it raises an exception.)
ABORT_PATTERN = re.compile("watchdog thread terminated with exception: (.*)")
COLLECTIVE_TIMEOUT_TEXT = "collective operation timeout"
#: What NCCL says on a healthy rank when another one has ended.
PEER_EXITED_TEXT = "remote process exited"
#: Bytes at the end of a rank's output that may say why it has ended. After that come the stacks of all its threads, and
#: before it may be the output of weeks.
TAIL_BYTES = 1 << 20
#: States of a process that was stopped, as ``ps`` shows them.
STOPPED_STATES = ("T", "t")
#: State of a process that waits for something. One that sleeps has it, too, and is in this function of Linux.
SLEEPING_STATE, SLEEP_WCHAN = "S", "nanosleep"
#: Why a process does not answer, by its state.
STATE_DESCRIPTIONS = {
    "T": "is stopped",
    "t": "is stopped by a debugger",
    "D": "waits for a disk or a device",
    "Z": blamed_rank.EXITED,
}


class UnknownHandlerError(OSError):
    """A rank has an older torch, which does not know the question."""


@contextlib.contextmanager
def temporary_socket_dir() -> Iterator[Path]:
    """A folder for the sockets of this node's ranks. (A launcher that is killed leaves it behind, with empty files.)"""
    with tempfile.TemporaryDirectory(
        prefix="tft-ranks-", dir=socket_parent_dir(), ignore_cleanup_errors=True
    ) as folder:
        yield Path(folder)  # mode 0700


def socket_parent_dir() -> str:
    """A folder of this node in which each user can make a folder for sockets."""
    return next((place for place in SOCKET_DIR_CANDIDATES if os.access(place, os.W_OK)), SOCKET_DIR_CANDIDATES[-1])


def query_rank(path: Path, question: str, seconds: float = RESPONSE_TIMEOUT_SECONDS) -> bytes:
    """What a rank answers. Raises OSError if it does not answer."""
    connection = http.client.HTTPConnection("rank")
    connection.sock = socket.socket(socket.AF_UNIX)
    try:
        connection.sock.settimeout(seconds)
        connection.sock.connect(str(path))
        connection.request("POST", f"/handler/{question}", body="")
        answer = connection.getresponse()
        text = answer.read()
    except http.client.HTTPException as error:
        raise OSError(f"{path}: {error}") from error
    finally:
        connection.close()

    if answer.status != http.client.OK:
        kind = UnknownHandlerError if answer.status == http.client.NOT_FOUND else OSError
        raise kind(f"{path}: {text.decode(errors='replace')}")
    return text


# -- what a rank does ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class RankProcess:
    rank: int
    pid: int
    gpu: int
    socket: Path
    stack_dump_path: Path
    """File to which it writes what it does, when it gets SIGQUIT."""


def inspect_ranks(
    processes: Sequence[RankProcess], node: str = "", *, with_stacks: bool = True, resume_stopped: bool = False
) -> list[RankSnapshot]:
    """What the ranks of this node do.

    Args:
        node: its name.
        with_stacks: also which line each executes. For that, a rank stops for a moment.
        is_last: whether they are ended after that. Then those that were stopped go on for a moment, to say where they
            are.
    """
    with ThreadPoolExecutor(max(1, len(processes))) as pool:
        # First all collectives: a rank that goes on could enter one.
        ranks = list(pool.map(partial(_inspect_collectives, node=node), processes))
        return (
            list(pool.map(partial(_capture_stack, is_last=resume_stopped), processes, ranks)) if with_stacks else ranks
        )


def _inspect_collectives(process: RankProcess, node: str) -> RankSnapshot:
    """What is known of a rank without stopping it."""
    state = process_state(process.pid)
    calls = fetch_collectives(process, state)
    trouble = unresponsive_reason(process, state) if calls is None else ""
    return RankSnapshot(
        rank=process.rank,
        node=node,
        gpu=process.gpu,
        trouble=trouble,
        calls=calls or (),
        written=bytes_written(process.pid) >> 20,
    )


def _capture_stack(process: RankProcess, rank: RankSnapshot, *, is_last: bool) -> RankSnapshot:
    """A rank with what it executes."""
    state = process_state(process.pid)
    waits = guess_wait_target(process, state)
    written = bytes_written(process.pid, main_thread_only=True)
    with contextlib.suppress(OSError):  # The stack dumps that SIGQUIT triggers are not progress.
        written = max(0, written - process.stack_dump_path.stat().st_size)
    text = dump_stacks(process, state, resume_stopped=is_last)
    return replace(rank, seems_to_wait=waits, stack=parse_main_stack(text), stacks=text, main_thread_bytes=written)


def read_abort_reason(log: Path) -> str:
    match = ABORT_PATTERN.search(read_log_tail(log))
    return match[1].strip() if match else ""


def read_log_tail(log: Path) -> str:
    """The end of a rank's output; empty without one."""
    with contextlib.suppress(OSError), log.open("rb") as file:  # on a full disk, there is no log
        file.seek(max(0, log.stat().st_size - TAIL_BYTES))
        return file.read().decode(errors="replace")
    return ""


def bytes_written(pid: int, *, main_thread_only: bool = False) -> int:
    """Return the number of bytes that a process has written so far, or 0 if Linux does not report it."""
    counters = Path(f"/proc/{pid}/task/{pid}/io" if main_thread_only else f"/proc/{pid}/io")
    with contextlib.suppress(OSError):
        match = re.search(r"^wchar: (\d+)", counters.read_text(), re.MULTILINE)
        return int(match[1]) if match else 0
    return 0


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used so far, or 0 if it has exited."""
    stat = proc_stat(pid)
    return (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK") if stat else 0.0


def child_cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time of all descendants of these processes."""
    return sum(map(cpu_seconds, {*descendants(*pids)} - {*pids}))


def unresponsive_reason(process: RankProcess, state: str) -> str:
    """Why a rank does not answer. One that has written why it fails may need some more seconds to end."""
    error = process.stack_dump_path.with_name(f"{process.rank}.error")
    has_failed = error.exists() or read_abort_reason(error.with_suffix(".log"))
    return blamed_rank.EXITED if has_failed else STATE_DESCRIPTIONS.get(state, blamed_rank.UNRESPONSIVE)


def fetch_collectives(process: RankProcess, state: str = "") -> list[CollectiveCall] | None:
    """The newest collectives of a rank; None if it does not answer."""
    if state in STOPPED_STATES:
        return None

    calls = list[CollectiveCall]()
    try:
        for ask_recorder in (
            partial(query_rank, question="fr_trace_json"),
            query_nccl_recorder,
        ):  # that of gloo comes first
            with contextlib.suppress(UnknownHandlerError, ValueError, LookupError):
                calls += parse_collectives(json.loads(ask_recorder(process.socket)))
    except OSError:
        return None
    return sorted(calls, key=lambda call: call.t)


def query_nccl_recorder(path: Path) -> bytes:
    """What the Flight Recorder remembers of NCCL, where there is one."""
    which = "includecollectives=true&onlyactive=false"
    try:
        return query_rank(path, f"{COLLECTIVES_HANDLER}?{which}")
    except OSError:  # torch is older than 2.10, or the rank holds the GIL
        return query_rank(path, f"{NCCL_TRACE_HANDLER}?{which}")


def guess_wait_target(process: RankProcess, state: str) -> WaitTarget:
    """For whom a rank waits, as Linux and torch's stores know it."""
    if state != SLEEPING_STATE or SLEEP_WCHAN in read_wchan(process.pid):
        return WaitTarget.NOBODY

    with contextlib.suppress(OSError, ValueError, LookupError):
        functions = json.loads(query_rank(process.socket, WAIT_COUNTERS_HANDLER))
        if any(about["active_count"] for name, about in functions.items() if name.startswith(STORE_COUNTER_PREFIX)):
            return WaitTarget.OTHERS
    return WaitTarget.SOMETHING


def dump_stacks(process: RankProcess, state: str = "", *, resume_stopped: bool = False) -> str:
    """What every thread of a rank does, as Python writes it; empty if it cannot say."""
    if state not in STOPPED_STATES:
        with contextlib.suppress(OSError):
            return query_rank(process.socket, "dump_traceback").decode(errors="replace")
    elif not resume_stopped:
        return ""  # somebody has stopped it, and it stays so

    # It holds the GIL, for example. A handler of signals needs no GIL.
    with contextlib.suppress(OSError):
        before = process.stack_dump_path.stat().st_size
        os.kill(process.pid, signal.SIGQUIT)
        if state in STOPPED_STATES:
            os.kill(process.pid, signal.SIGCONT)
        return wait_for_appended_text(process.stack_dump_path, before)
    return ""


def record_profile(process: RankProcess, seconds: float, path: str) -> str:
    """Have a rank write to a file what it does for some seconds; returns why it could not, or nothing."""
    why = "its output says why"
    question = urllib.parse.urlencode({"seconds": seconds, "path": os.path.abspath(path)})
    try:
        query_rank(
            process.socket,
            f"{PROFILE_HANDLER}?{question}",
            PROFILE_TIMEOUT_FACTOR * seconds + PROFILE_TIMEOUT_BASE_SECONDS,
        )
    except UnknownHandlerError:
        why = "that needs torch 2.10 or newer"
    except OSError as error:
        why = str(error)
    return "" if os.path.exists(path) else f"rank {process.rank} has written no profile: {why}"


def wait_for_appended_text(file: Path, start: int) -> str:
    """What is written to a file now. Nothing tells that it is whole, but then it does not grow any more."""
    deadline = time.monotonic() + RESPONSE_TIMEOUT_SECONDS
    size = start
    while time.monotonic() < deadline:
        time.sleep(DUMP_SETTLE_SECONDS)
        before, size = size, file.stat().st_size
        if size == before > start:
            break

    with file.open("rb") as opened:
        opened.seek(start)
        return opened.read().decode(errors="replace")


def process_state(pid: int) -> str:
    """State of a process, as ``ps`` shows it; ``Z`` if it is gone."""
    return (proc_stat(pid) or "Z")[0]


def read_wchan(pid: int) -> str:
    """Function of Linux in which the main thread of a process waits; ``0`` if it does not, or Linux does not say."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/wchan").read_text()
    return "0"


def parse_collectives(recorded: Mapping[str, Any]) -> list[CollectiveCall]:
    """Collectives in an answer of the Flight Recorder, as far as they can hold up the training."""
    ranks = {name: about.get("ranks", "") for name, about in recorded.get("pg_config", {}).items() if name}
    return [_parse_entry(entry, ranks) for entry in recorded.get("entries", ()) if _can_block_training(entry)]


def _can_block_training(entry: Mapping[str, Any]) -> bool:
    """Whether all ranks of a process group call it, and cannot train on until then.

    What replica groups exchange over NCCL is left out. torch notes the end of a collective of NCCL in a thread that
    these process groups may not have (`launcher/train/exchange/nccl.py`). Then old ones would look as if they still
    waited. That a rank waits in an exchange is in its stack.
    """
    _, description = entry["process_group"]
    is_exchange = _is_cross_replica(entry) and entry["profiling_name"].startswith(NCCL)
    return not entry["is_p2p"] and description != BACKGROUND_GROUP_DESC and not is_exchange


def _is_cross_replica(entry: Mapping[str, Any]) -> bool:
    """Whether its process group is one of torchft's. torch has not made these, so they have no name, or one by
    torchft."""
    name = entry["process_group"][0]
    return not name or name.startswith(TORCHFT_GROUP_PREFIX)


def _parse_entry(entry: Mapping[str, Any], ranks: Mapping[str, str]) -> CollectiveCall:
    """One entry of the Flight Recorder. ``ranks`` has those of each process group, by its name."""
    group = (
        f"{blamed_rank.CROSS_REPLICA_PREFIX}{entry['pg_id']}" if _is_cross_replica(entry) else entry["process_group"][0]
    )
    if group != blamed_rank.WORLD_GROUP and group in ranks:
        group = f"{group} {ranks[group]}"  # NCCL gives parts of a mesh the same name

    network, _, name = entry["profiling_name"].rpartition(":")
    if network == NCCL:
        group += blamed_rank.NCCL_SUFFIX

    tensors = zip(entry["input_dtypes"], entry["input_sizes"], strict=False)
    # A GPU comes to it later than the program does.
    came_at = entry.get("time_discovered_started_ns") or entry["time_created_ns"]
    return CollectiveCall(
        group=group,
        number=entry["collective_seq_id"],
        name=name,
        shape=" ".join(f"{kind}{size}" for kind, size in tensors),
        t=came_at / 1e9,
        done=entry["retired"] or entry["state"] == "completed",
    )


_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')


def parse_main_stack(text: str) -> list[StackFrame]:
    """Stack of the main thread, which Python writes last."""
    last = text.rpartition("hread 0x")[2]
    return [StackFrame(file=file, line=int(line), function=name) for file, line, name in _FRAME.findall(last)]
