"""A command of the user's own on a node. It runs as typed, and starts the ranks itself. Hooks in its processes report
them (`launcher/train/hooks`)."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Hashable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import ClassVar

from launcher.common import parent
from launcher.common.endings import Ending
from launcher.common.system import beside
from launcher.node.ranks import GONE_SECONDS, WATCH_EVERY, Ranks
from launcher.node.start import Start
from launcher.own_command import leftovers
from launcher.own_command.argv_and_env import is_srun, on_this_node, reaches_all, with_hooks
from launcher.own_command.rank_exits import RankExits
from launcher.own_command.remote_nodes import NodeReport, RemoteNodes
from launcher.own_command.spare_torchrun import SpareTorchrun, can_wait, run
from launcher.own_command.srun_exits import Exit
from launcher.own_command.stop_signals import latest_stop_signal
from launcher.own_command.typed_command import script_of, starter_at
from launcher.recovery.failures import Failure, cause_first, memory_kills, of_rank, own_status
from launcher.recovery.hangs import standstill
from launcher.recovery.hangs.blamed_rank import ENDED, SILENT, Rank
from launcher.recovery.hangs.rank_stacks import Process, child_cpu_seconds, cpu_seconds, sockets, state_of
from launcher.train.hooks.process_hooks import PIDS
from launcher.train.hooks.rank_records import LAUNCHER_HOSTNAME, RankRecord, read_records

#: Seconds after its start in which a command has the processors for itself.
SPARE_SECONDS = 20.0
#: Seconds for pyxis to unpack an image, and to remove it again.
REMOVE_SECONDS = 600.0
#: Part of a processor that a command uses which does something. torchrun needs less to watch its ranks.
LEAST_LOAD = 0.05
#: Programs that start processes outside their own process tree, possibly on other nodes.
REMOTE_STARTERS = {"srun", "mpirun", "mpiexec", "prterun", "orterun", "ssh"}
#: Interval between checks for tasks that have died.
SRUN_POLL_SECONDS = 0.5
#: After a task dies, the attempt fails once the survivors have been idle for STALL_SECONDS. Survivors that are still
#: working after SURVIVOR_SECONDS are left to the ordinary hang detection.
STALL_SECONDS, SURVIVOR_SECONDS = 5.0, 60.0
#: Tasks that exit within this time after a stop signal are expected to exit, and the others may still be saving.
STOP_SECONDS = 300.0


def ranks_of(start: Start) -> Ranks:
    """The ranks of this node, which the launcher starts, or a command."""
    return Command(start) if start.python else Ranks(start)


class Command(Ranks):
    """The command of this node, with what `Ranks` has for ranks that this kit has started."""

    _command: subprocess.Popen[bytes]
    _spare_at = math.inf
    _spare: ClassVar[SpareTorchrun | None] = None
    """For the next start on this node."""
    _used = 0.0, 0.0
    """When its processor time was last read, and how much that was."""
    _works = 0
    """Looks at which it had worked."""
    _is_stalled = False
    """Whether a rank has died and the remaining ranks are only waiting for it."""

    def fork(self) -> None:
        start = self._start
        self._memory_kills = memory_kills()
        self._sockets = self._open.enter_context(sockets())
        self._open.enter_context(answering_with_pids(self._sockets / PIDS))
        log = self._log(0)
        hook_env = {**start.env, LAUNCHER_HOSTNAME: os.uname().nodename}
        self._env = with_hooks(replace(start, env=hook_env), self._sockets, log)
        leftovers.clear(start)
        self._begin(log)
        if self._spans_nodes:
            self._open.enter_context(beside(self._watch_for_dead_ranks))

    @cached_property
    def _spans_nodes(self) -> bool:
        """Whether this is the only copy of the command, so that its ranks may be on any node of the job."""
        return len(self._start.nodes) == 1 or reaches_all(self._start.flags)

    @property
    def _node(self) -> str:
        return self._start.nodes[self._start.node]

    @cached_property
    def _remote(self) -> RemoteNodes:
        return RemoteNodes(Path(self._start.folder), only="" if self._spans_nodes else self._node)

    @cached_property
    def _exits(self) -> RankExits:
        return RankExits(self._start, self._log(0), self._all_ranks)

    def _begin(self, log: Path) -> None:
        """Start the command. Its output goes to ``log``."""
        start = self._start
        spare, Command._spare = Command._spare, None
        waiting = spare.begin(start, self._env, log) if spare else None
        self._command = waiting or run(on_this_node(start), self._env, log, stdin=subprocess.DEVNULL)
        self._spare_at = time.monotonic() + SPARE_SECONDS if can_wait(start, self._env) else math.inf
        if start.node == 0:
            self._open.enter_context(self._showing())

    # -- how it ends -----------------------------------------------------------------------------

    def failures(self, seconds: float = 0.0) -> list[Failure] | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._command.wait(seconds)
        code = self._command.poll()
        is_one_node = not self._spans_nodes or self._env.get("SLURM_JOB_NUM_NODES", "1") == "1"
        if code is None and is_srun(self._start.flags) and is_one_node and self._exits.reported_by_torchrun():
            code = 1  # srun ends later: pyxis removes the image first
        if code is None and self._is_stalled:
            code = 1
        if code:
            return self._why(code)
        if code is None and time.monotonic() > self._spare_at and self._ranks():
            self._spare_at = math.inf
            Command._spare = SpareTorchrun(self._start, self._env)
        return self._hidden_failures() if code == 0 else self._stopped() or None

    def _watch_for_dead_ranks(self, over: threading.Event) -> None:
        """Fail the attempt if a task dies and srun keeps waiting for the others, which with NCCL takes ten minutes."""
        seen = dict[int, Exit]()
        while not over.wait(SRUN_POLL_SECONDS):
            before, seen = seen, self._exits.reported_by_srun()
            if seen and seen != before and self._survivors_stall(over):
                self._is_stalled = True
                return

    def _survivors_stall(self, over: threading.Event) -> bool:
        """Watch the surviving ranks, and return True once they have been idle for `STALL_SECONDS`.

        Survivors that keep working are left alone: they may be saving a checkpoint.
        """
        if {rank.world_size for rank in self._all_ranks().values()} == {1}:
            return False  # Each task trains on its own.
        began = changed = time.monotonic()
        signs: Hashable = None
        while not over.wait(SRUN_POLL_SECONDS) and time.monotonic() - began < SURVIVOR_SECONDS:
            stop = latest_stop_signal(Path(self._start.folder))
            if (stop and time.time() - stop.t < STOP_SECONDS) or not self._exits.reported_by_srun():
                return False
            ranks, _ = self._inspect(with_stacks=True, is_last=False)
            if not self._exits.is_srun_command and all(rank.trouble in (SILENT, ENDED) for rank in ranks):
                return False  # The step is over, and the shell script has moved on.
            before, signs = signs, standstill.signs(ranks) or self._exits.log_size
            if signs != before:
                changed = time.monotonic()
            elif time.monotonic() - changed > STALL_SECONDS:
                return True
        return False

    def _hidden_failures(self) -> list[Failure]:
        """Why a training has failed, though the command has ended with 0, as behind a pipe. Without a sign, it may have
        ended by itself."""
        folders = [self._sockets, *self._remote.folders()]
        trained = {path.stem for folder in folders for path in folder.glob(f"*{parent.TRAINS}")}
        trained |= {str(rank.own_pid) for rank in self._all_ranks().values()}  # before its first step
        errors = [path.read_text() for path in Path(self._start.folder).glob("*.error")]
        has_failed = any(f'"pid": {pid},' in error for error in errors for pid in trained)
        has_died = self._exits.reported_by_torchrun() or self._exits.reported_by_srun().keys() & self._all_ranks()
        return self._why(1) if has_failed or has_died else []

    def _why(self, code: int) -> list[Failure]:
        """Why the command has failed: what torchrun or srun says of its ranks, or they themselves."""
        if code == parent.TRAINED_ON:
            why = "the command has ended, and its training still ran: add `wait` at the end of the job script"
            return [Failure(reason=why, ending=Ending(error="no wait", is_mistake=True), t=time.time())]
        exits = self._exits.of_all_nodes(code)
        ranks = self._all_ranks()
        if not exits:  # neither torchrun nor a Python process has said that it fails
            first = self._start.first_rank
            ended = Exit(t=time.time(), node=self._exits.node_of_error(first), status=code, pid=self._command.pid)
            failure = self._failure_of(first, ended, ranks)
            return [replace(failure, is_sudden=failure.is_sudden or bool(script_of(self._start.flags)))]

        failures = {rank: self._failure_of(rank, ended, ranks) for rank, ended in exits.items()}
        # A task that died while srun was killing the step can be the cause only if no other failure can.
        causes = [failure for rank, failure in failures.items() if not exits[rank].is_in_teardown]
        return cause_first(failures.values() if all(failure.lost_peer for failure in causes) else causes)

    def _failure_of(self, rank: int, ended: Exit, ranks: Mapping[int, RankRecord]) -> Failure:
        log = Path(self._start.folder, f"{rank}.log")
        # In a container, torchrun knows another pid.
        known = ranks.get(rank, RankRecord(pid=ended.pid, own_pid=ended.pid))
        status = own_status(log.with_suffix(".error"), known.own_pid, ended.status)
        is_here = ended.node in ("", self._node)
        # This node's count of OOM kills says nothing about another node.
        kills_before = -1 if ended.is_out_of_memory else self._memory_kills if is_here else sys.maxsize
        failure = of_rank(log, known.pid or None, status, self._start.name if is_here else ended.node, kills_before)
        has_own_time = not failure.killed and log.with_suffix(".error").exists()
        return replace(failure, output=str(self._log(0)), t=failure.t if has_own_time else ended.t)

    # -- what it does ----------------------------------------------------------------------------

    def _ranks(self) -> dict[int, RankRecord]:
        """Return the records of the ranks that are visible from this node, by rank number."""
        return read_records(self._sockets)

    def _all_ranks(self) -> dict[int, RankRecord]:
        return self._remote.records() | self._ranks()

    def _living(self) -> list[Process]:
        return [
            Process(
                rank=number,
                pid=rank.pid,
                gpu=rank.local,
                socket=self._sockets / str(number),
                stacks=self._stacks(number),
            )
            for number, rank in self._ranks().items()
            if state_of(rank.pid) != "Z"
        ]

    def _pids(self) -> list[int]:
        """The ranks, and what has started them: if somebody stops that, nobody notices a lost rank."""
        ranks = [rank.pid for rank in self._living()]
        parents = {int(stat[1]) for pid in ranks if (stat := parent.stat_of(pid))}
        return [*ranks, *parents - {self._command.pid}]

    def look(self, *, with_stacks: bool = True, is_last: bool = False) -> list[Rank]:
        found, reports = self._inspect(with_stacks=with_stacks, is_last=is_last)
        if is_last or not with_stacks:
            return found
        now, used = time.monotonic(), self._seconds_of_processors() + sum(report.cpu_seconds for report in reports)
        is_unknown = any(report.is_unknown for report in reports) or self._has_unseen_ranks()
        if is_unknown or used - self._used[1] > LEAST_LOAD * (now - self._used[0]):
            self._works += 1
        self._used = now, used
        first, *others = found or [Rank(rank=0)]
        return [replace(first, works=self._works), *others]

    def _inspect(self, *, with_stacks: bool, is_last: bool) -> tuple[list[Rank], list[NodeReport]]:
        """Return the ranks of all nodes, and the reports of the remote nodes among them."""
        nodes = {number: record.node for number, record in self._ranks().items()}
        dead = {(ended.node, ended.pid) for ended in self._exits.reported_by_srun().values()}
        with ThreadPoolExecutor(1) as pool:
            local = pool.submit(super().look, with_stacks=with_stacks, is_last=is_last)
            reports = self._remote.inspect(dead, with_stacks=with_stacks, is_last=is_last)
        remote = [rank for report in reports for rank in report.ranks]
        if is_last:
            self._save_stacks(remote)
        return [*(replace(rank, node=nodes.get(rank.rank) or rank.node) for rank in local.result()), *remote], reports

    def _has_unseen_ranks(self) -> bool:
        """Return True if ranks may be running on other nodes without having registered. They may well be working."""
        ranks = self._all_ranks()
        if not self._spans_nodes or (ranks and len(ranks) >= max(rank.world_size for rank in ranks.values())):
            return False
        return not REMOTE_STARTERS.isdisjoint(map(parent.name_of, parent.descendants(self._command.pid)))

    def _seconds_of_processors(self) -> float:
        """What the processes have used that the ranks have started. If no rank is known yet, or ever: all of the
        command."""
        return child_cpu_seconds([rank.pid for rank in self._living()] or [self._command.pid])

    def profile(self, number: int, seconds: float, path: str) -> str | None:
        problem = super().profile(number, seconds, path)
        return self._remote.profile(number, seconds, path) if problem is None else problem

    def without_torch(self) -> int:
        """The process that trains if none has loaded torch: the one that has computed most; 0 if one has."""
        if self._ranks() or self._remote.folders():
            return 0
        return max(parent.descendants(self._command.pid), key=cpu_seconds, default=0)

    # -- how it is ended -------------------------------------------------------------------------

    def leave(self) -> None:
        """Have the ranks save, and end. torchrun would give them 30 s."""
        ranks = self._living()
        for rank in ranks:
            with contextlib.suppress(ProcessLookupError):
                os.kill(rank.pid, signal.SIGTERM)
        if not self._remote.terminate() and not ranks:
            self._signal_all(signal.SIGTERM)

    def interrupt(self) -> None:
        """What Ctrl-C does to a command in a terminal."""
        self._signal_all(signal.SIGINT)

    def _signal_all(self, number: signal.Signals) -> None:
        """Tell the command, and what it has in its process group."""
        for pid in parent.descendants(self._command.pid)[:1]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, number)

    def kill(self) -> None:
        if starter_at(self._start.flags) is None or not is_srun(self._start.flags):
            self._command.terminate()  # it ends all that it has started

    def wait(self) -> None:
        deadline = time.monotonic() + REMOVE_SECONDS
        while is_srun(self._start.flags) and self._command.poll() is None and time.monotonic() < deadline:
            # pyxis removes the unpacked image when the last process in it has ended. If Slurm ended the step, 20 GB
            # would stay.
            for pid in in_other_roots(str(self._sockets)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(WATCH_EVERY)
        self._command.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._command.wait(GONE_SECONDS)
        self._command.kill()
        self._open.close()


@contextlib.contextmanager
def answering_with_pids(place: Path) -> Iterator[None]:
    """Tell each process that asks on a socket which pid it has here."""

    def answer(_: threading.Event) -> None:
        with contextlib.suppress(OSError):  # it is shut down
            while True:
                asking, _address = server.accept()
                with asking, contextlib.suppress(OSError):
                    pid, _, _ = struct.unpack("3i", asking.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
                    asking.sendall(str(pid).encode())

    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(place))
        server.listen()
        with beside(answer):
            yield
            server.shutdown(socket.SHUT_RDWR)


def in_other_roots(variable: str) -> Iterator[int]:
    """Processes in images that have this text in their variables."""
    own = os.stat("/")
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            root = os.stat(f"/proc/{pid}/root")
            if not os.path.samestat(root, own) and variable.encode() in Path(f"/proc/{pid}/environ").read_bytes():
                yield int(pid)
