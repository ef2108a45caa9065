"""Asks the ranks of this node what they do.

Each rank listens on a Unix socket (`launcher/train/diagnostics.py`). The folder of the sockets is on this node, and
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

from launcher.common.parent import descendants, stat_of
from launcher.recovery.hangs import blamed_rank
from launcher.recovery.hangs.blamed_rank import Call, Frame, Rank, Waits
from launcher.train.diagnostics import BESIDE_TRAINING, COLLECTIVES, OF_NCCL, PROFILE

#: Where node-local folders are, the best place first: it has room when a disk is full. The last one may have a long
#: path, and the path of a socket has 107 bytes at most.
PLACES = ("/dev/shm", "/tmp", tempfile.gettempdir())  # noqa: S108
#: Seconds for a rank to answer. It needs a hundredth of one.
ANSWER_SECONDS = 2.5
#: Seconds for which a file with stacks must not grow to be whole.
QUIET_SECONDS = 0.1
#: Question for how often, and since when, each function of torch has waited; and what the names of those begin with
#: that wait for what another rank puts into a store.
WAITING, IN_STORE = "wait_counter_values", "pytorch.wait_counter.TCPStore__"
#: What the names of collectives begin with that NCCL carries, and those of process groups that torchft has made for it.
NCCL, TORCHFT = "nccl", "torchft_"
#: Seconds for a rank to write a profile: for each second of it, and beside that.
WRITE_FACTOR, WRITE_SECONDS = 10.0, 30.0
#: What torch writes before it aborts a rank: because of its GPU, because NCCL has failed, or because the rank has
#: waited for another one in NCCL until the time limit. (With gloo, it raises an exception.)
ABORTS = re.compile("watchdog thread terminated with exception: (.*)")
TIMEOUT = "collective operation timeout"
#: What NCCL says on a healthy rank when another one has ended.
LOST_ANOTHER = "remote process exited"
#: Bytes at the end of a rank's output that may say why it has ended. After that come the stacks of all its threads, and
#: before it may be the output of weeks.
LAST_BYTES = 1 << 20
#: States of a process that was stopped, as ``ps`` shows them.
NOT_RUNNING = ("T", "t")
#: State of a process that waits for something. One that sleeps has it, too, and is in this function of Linux.
WAITS, SLEEPS = "S", "nanosleep"
#: Why a process does not answer, by its state.
TROUBLES = {
    "T": "is stopped",
    "t": "is stopped by a debugger",
    "D": "waits for a disk or a device",
    "Z": blamed_rank.ENDED,
}


class UnknownQuestionError(OSError):
    """A rank has an older torch, which does not know the question."""


@contextlib.contextmanager
def sockets() -> Iterator[Path]:
    """A folder for the sockets of this node's ranks. (A launcher that is killed leaves it behind, with empty files.)"""
    with tempfile.TemporaryDirectory(prefix="tft-ranks-", dir=place_of_sockets(), ignore_cleanup_errors=True) as folder:
        yield Path(folder)  # mode 0700


def place_of_sockets() -> str:
    """A folder of this node in which each user can make a folder for sockets."""
    return next((place for place in PLACES if os.access(place, os.W_OK)), PLACES[-1])


def ask(path: Path, question: str, seconds: float = ANSWER_SECONDS) -> bytes:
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
        kind = UnknownQuestionError if answer.status == http.client.NOT_FOUND else OSError
        raise kind(f"{path}: {text.decode(errors='replace')}")
    return text


# -- what a rank does ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Process:
    rank: int
    pid: int
    gpu: int
    socket: Path
    stacks: Path
    """File to which it writes what it does, when it gets SIGQUIT."""


def look(
    processes: Sequence[Process], node: str = "", *, with_stacks: bool = True, is_last: bool = False
) -> list[Rank]:
    """What the ranks of this node do.

    Args:
        node: its name.
        with_stacks: also which line each executes. For that, a rank stops for a moment.
        is_last: whether they are ended after that. Then those that were stopped go on for a moment, to say where they
            are.
    """
    with ThreadPoolExecutor(max(1, len(processes))) as pool:
        # First all collectives: a rank that goes on could enter one.
        ranks = list(pool.map(partial(_in_collectives, node=node), processes))
        return list(pool.map(partial(_with_stack, is_last=is_last), processes, ranks)) if with_stacks else ranks


def _in_collectives(process: Process, node: str) -> Rank:
    """What is known of a rank without stopping it."""
    state = state_of(process.pid)
    calls = recorded(process, state)
    trouble = trouble_of(process, state) if calls is None else ""
    return Rank(
        rank=process.rank,
        node=node,
        gpu=process.gpu,
        trouble=trouble,
        calls=calls or (),
        written=written_by(process.pid) >> 20,
    )


def _with_stack(process: Process, rank: Rank, *, is_last: bool) -> Rank:
    """A rank with what it executes."""
    state = state_of(process.pid)
    waits = seems_to_wait(process, state)
    written = written_by(process.pid, main_thread_only=True)
    with contextlib.suppress(OSError):  # The stack dumps that SIGQUIT triggers are not progress.
        written = max(0, written - process.stacks.stat().st_size)
    text = stacks(process, state, is_last=is_last)
    return replace(rank, seems_to_wait=waits, stack=main_stack(text), stacks=text, main_thread_bytes=written)


def why_aborted(log: Path) -> str:
    match = ABORTS.search(last_output(log))
    return match[1].strip() if match else ""


def last_output(log: Path) -> str:
    """The end of a rank's output; empty without one."""
    with contextlib.suppress(OSError), log.open("rb") as file:  # on a full disk, there is no log
        file.seek(max(0, log.stat().st_size - LAST_BYTES))
        return file.read().decode(errors="replace")
    return ""


def written_by(pid: int, *, main_thread_only: bool = False) -> int:
    """Return the number of bytes that a process has written so far, or 0 if Linux does not report it."""
    counters = Path(f"/proc/{pid}/task/{pid}/io" if main_thread_only else f"/proc/{pid}/io")
    with contextlib.suppress(OSError):
        match = re.search(r"^wchar: (\d+)", counters.read_text(), re.MULTILINE)
        return int(match[1]) if match else 0
    return 0


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used so far, or 0 if it has exited."""
    stat = stat_of(pid)
    return (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK") if stat else 0.0


def child_cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time of all descendants of these processes."""
    return sum(map(cpu_seconds, {*descendants(*pids)} - {*pids}))


def trouble_of(process: Process, state: str) -> str:
    """Why a rank does not answer. One that has written why it fails may need some more seconds to end."""
    error = process.stacks.with_name(f"{process.rank}.error")
    has_failed = error.exists() or why_aborted(error.with_suffix(".log"))
    return blamed_rank.ENDED if has_failed else TROUBLES.get(state, blamed_rank.SILENT)


def recorded(process: Process, state: str = "") -> list[Call] | None:
    """The newest collectives of a rank; None if it does not answer."""
    if state in NOT_RUNNING:
        return None

    calls = list[Call]()
    try:
        for ask_recorder in (partial(ask, question="fr_trace_json"), ask_nccl):  # that of gloo comes first
            with contextlib.suppress(UnknownQuestionError, ValueError, LookupError):
                calls += calls_in(json.loads(ask_recorder(process.socket)))
    except OSError:
        return None
    return sorted(calls, key=lambda call: call.t)


def ask_nccl(path: Path) -> bytes:
    """What the Flight Recorder remembers of NCCL, where there is one."""
    which = "includecollectives=true&onlyactive=false"
    try:
        return ask(path, f"{COLLECTIVES}?{which}")
    except OSError:  # torch is older than 2.10, or the rank holds the GIL
        return ask(path, f"{OF_NCCL}?{which}")


def seems_to_wait(process: Process, state: str) -> Waits:
    """For whom a rank waits, as Linux and torch's stores know it."""
    if state != WAITS or SLEEPS in waits_in_linux(process.pid):
        return Waits.NOBODY

    with contextlib.suppress(OSError, ValueError, LookupError):
        functions = json.loads(ask(process.socket, WAITING))
        if any(about["active_count"] for name, about in functions.items() if name.startswith(IN_STORE)):
            return Waits.OTHERS
    return Waits.SOMETHING


def stacks(process: Process, state: str = "", *, is_last: bool = False) -> str:
    """What every thread of a rank does, as Python writes it; empty if it cannot say."""
    if state not in NOT_RUNNING:
        with contextlib.suppress(OSError):
            return ask(process.socket, "dump_traceback").decode(errors="replace")
    elif not is_last:
        return ""  # somebody has stopped it, and it stays so

    # It holds the GIL, for example. A handler of signals needs no GIL.
    with contextlib.suppress(OSError):
        before = process.stacks.stat().st_size
        os.kill(process.pid, signal.SIGQUIT)
        if state in NOT_RUNNING:
            os.kill(process.pid, signal.SIGCONT)
        return text_after(process.stacks, before)
    return ""


def profile(process: Process, seconds: float, path: str) -> str:
    """Have a rank write to a file what it does for some seconds; returns why it could not, or nothing."""
    why = "its output says why"
    question = urllib.parse.urlencode({"seconds": seconds, "path": os.path.abspath(path)})
    try:
        ask(process.socket, f"{PROFILE}?{question}", WRITE_FACTOR * seconds + WRITE_SECONDS)
    except UnknownQuestionError:
        why = "that needs torch 2.10 or newer"
    except OSError as error:
        why = str(error)
    return "" if os.path.exists(path) else f"rank {process.rank} has written no profile: {why}"


def text_after(file: Path, start: int) -> str:
    """What is written to a file now. Nothing tells that it is whole, but then it does not grow any more."""
    deadline = time.monotonic() + ANSWER_SECONDS
    size = start
    while time.monotonic() < deadline:
        time.sleep(QUIET_SECONDS)
        before, size = size, file.stat().st_size
        if size == before > start:
            break

    with file.open("rb") as opened:
        opened.seek(start)
        return opened.read().decode(errors="replace")


def state_of(pid: int) -> str:
    """State of a process, as ``ps`` shows it; ``Z`` if it is gone."""
    return (stat_of(pid) or "Z")[0]


def waits_in_linux(pid: int) -> str:
    """Function of Linux in which the main thread of a process waits; ``0`` if it does not, or Linux does not say."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/wchan").read_text()
    return "0"


def calls_in(recorded: Mapping[str, Any]) -> list[Call]:
    """Collectives in an answer of the Flight Recorder, as far as they can hold up the training."""
    ranks = {name: about.get("ranks", "") for name, about in recorded.get("pg_config", {}).items() if name}
    return [_call(entry, ranks) for entry in recorded.get("entries", ()) if _counts(entry)]


def _counts(entry: Mapping[str, Any]) -> bool:
    """Whether all ranks of a process group call it, and cannot train on until then.

    What replica groups exchange over NCCL is left out. torch notes the end of a collective of NCCL in a thread that
    these process groups may not have (`launcher/train/exchange/nccl.py`). Then old ones would look as if they still
    waited. That a rank waits in an exchange is in its stack.
    """
    _, description = entry["process_group"]
    is_exchange = _is_between_groups(entry) and entry["profiling_name"].startswith(NCCL)
    return not entry["is_p2p"] and description != BESIDE_TRAINING and not is_exchange


def _is_between_groups(entry: Mapping[str, Any]) -> bool:
    """Whether its process group is one of torchft's. torch has not made these, so they have no name, or one by
    torchft."""
    name = entry["process_group"][0]
    return not name or name.startswith(TORCHFT)


def _call(entry: Mapping[str, Any], ranks: Mapping[str, str]) -> Call:
    """One entry of the Flight Recorder. ``ranks`` has those of each process group, by its name."""
    group = f"{blamed_rank.OTHER_GROUPS}{entry['pg_id']}" if _is_between_groups(entry) else entry["process_group"][0]
    if group != blamed_rank.ALL_RANKS and group in ranks:
        group = f"{group} {ranks[group]}"  # NCCL gives parts of a mesh the same name

    network, _, name = entry["profiling_name"].rpartition(":")
    if network == NCCL:
        group += blamed_rank.OVER_NCCL

    tensors = zip(entry["input_dtypes"], entry["input_sizes"], strict=False)
    # A GPU comes to it later than the program does.
    came_at = entry.get("time_discovered_started_ns") or entry["time_created_ns"]
    return Call(
        group=group,
        number=entry["collective_seq_id"],
        name=name,
        shape=" ".join(f"{kind}{size}" for kind, size in tensors),
        t=came_at / 1e9,
        done=entry["retired"] or entry["state"] == "completed",
    )


_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')


def main_stack(text: str) -> list[Frame]:
    """Stack of the main thread, which Python writes last."""
    last = text.rpartition("hread 0x")[2]
    return [Frame(file=file, line=int(line), function=name) for file, line, name in _FRAME.findall(last)]
