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
from launcher.common.exit_causes import ExitInfo
from launcher.common.system import background_thread
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import EXIT_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS, Ranks
from launcher.own_command import stale_files
from launcher.own_command.argv_and_env import is_srun, launches_on_all_nodes, node_argv, node_environment
from launcher.own_command.command_parser import rank_launcher_index, read_command_script
from launcher.own_command.rank_exits import RankExits
from launcher.own_command.remote_nodes import NodeReport, RemoteNodes
from launcher.own_command.srun_exits import ProcessExit
from launcher.own_command.standby_torchrun import StandbyTorchrun, spawn_command, supports_standby
from launcher.own_command.stop_signals import latest_stop_signal
from launcher.recovery.failures import (
    Failure,
    diagnose_rank_failure,
    oom_kill_count,
    sort_root_cause_first,
    unwrap_exit_code,
)
from launcher.recovery.hangs import stall_detector
from launcher.recovery.hangs.blamed_rank import EXITED, UNRESPONSIVE, RankSnapshot
from launcher.recovery.hangs.rank_stacks import (
    RankProcess,
    child_cpu_seconds,
    cpu_seconds,
    process_state,
    temporary_socket_dir,
)
from launcher.train.hooks.process_hooks import PID_SOCKET
from launcher.train.hooks.rank_records import LAUNCHER_HOSTNAME, RankRecord, read_records

#: Seconds after its start in which a command has the processors for itself.
STANDBY_DELAY_SECONDS = 20.0
#: Seconds for pyxis to unpack an image, and to remove it again.
IMAGE_CLEANUP_TIMEOUT_SECONDS = 600.0
#: Part of a processor that a command uses which does something. torchrun needs less to watch its ranks.
MIN_BUSY_CPU_FRACTION = 0.05
#: Programs that start processes outside their own process tree, possibly on other nodes.
REMOTE_STARTERS = {"srun", "mpirun", "mpiexec", "prterun", "orterun", "ssh"}
#: Interval between checks for tasks that have died.
SRUN_POLL_INTERVAL_SECONDS = 0.5
#: After a task dies, the attempt fails once the survivors have been idle for STALL_SECONDS. Survivors that are still
#: working after SURVIVOR_SECONDS are left to the ordinary hang detection.
STALL_TIMEOUT_SECONDS, SURVIVOR_WATCH_SECONDS = 5.0, 60.0
#: Tasks that exit within this time after a stop signal are expected to exit, and the others may still be saving.
STOP_SIGNAL_WINDOW_SECONDS = 300.0


def create_node_ranks(start: LaunchSpec) -> Ranks:
    """The ranks of this node, which the launcher starts, or a command."""
    return CommandProcess(start) if start.python else Ranks(start)


class CommandProcess(Ranks):
    """The command of this node, with what `Ranks` has for ranks that this kit has started."""

    _process: subprocess.Popen[bytes]
    _standby_start_at = math.inf
    _standby: ClassVar[StandbyTorchrun | None] = None
    """For the next start on this node."""
    _last_cpu_sample = 0.0, 0.0
    """When its processor time was last read, and how much that was."""
    _busy_polls = 0
    """Looks at which it had worked."""
    _is_stalled = False
    """Whether a rank has died and the remaining ranks are only waiting for it."""

    def fork(self) -> None:
        start = self._spec
        self._initial_oom_kills = oom_kill_count()
        self._sockets_dir = self._exit_stack.enter_context(temporary_socket_dir())
        self._exit_stack.enter_context(serve_peer_pids(self._sockets_dir / PID_SOCKET))
        log = self._log_path(0)
        hook_env = {**start.env, LAUNCHER_HOSTNAME: os.uname().nodename}
        self._env = node_environment(replace(start, env=hook_env), self._sockets_dir, log)
        stale_files.remove_stale_files(start)
        self._spawn(log)
        if self._spans_nodes:
            self._exit_stack.enter_context(background_thread(self._watch_for_dead_ranks))

    @cached_property
    def _spans_nodes(self) -> bool:
        """Whether this is the only copy of the command, so that its ranks may be on any node of the job."""
        return len(self._spec.nodes) == 1 or launches_on_all_nodes(self._spec.flags)

    @property
    def _node(self) -> str:
        return self._spec.nodes[self._spec.node]

    @cached_property
    def _remote(self) -> RemoteNodes:
        return RemoteNodes(Path(self._spec.folder), only="" if self._spans_nodes else self._node)

    @cached_property
    def _exits(self) -> RankExits:
        return RankExits(self._spec, self._log_path(0), self._all_records)

    def _spawn(self, log: Path) -> None:
        """Start the command. Its output goes to ``log``."""
        start = self._spec
        spare, CommandProcess._standby = CommandProcess._standby, None
        waiting = spare.activate(start, self._env, log) if spare else None
        self._process = waiting or spawn_command(node_argv(start), self._env, log, stdin=subprocess.DEVNULL)
        self._standby_start_at = (
            time.monotonic() + STANDBY_DELAY_SECONDS if supports_standby(start, self._env) else math.inf
        )
        if start.node == 0:
            self._exit_stack.enter_context(self._forwarding_output())

    # -- how it ends -----------------------------------------------------------------------------

    def failures(self, seconds: float = 0.0) -> list[Failure] | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)
        code = self._process.poll()
        is_one_node = not self._spans_nodes or self._env.get("SLURM_JOB_NUM_NODES", "1") == "1"
        if code is None and is_srun(self._spec.flags) and is_one_node and self._exits.reported_by_torchrun():
            code = 1  # srun ends later: pyxis removes the image first
        if code is None and self._is_stalled:
            code = 1
        if code:
            return self._diagnose_failures(code)
        if code is None and time.monotonic() > self._standby_start_at and self._local_records():
            self._standby_start_at = math.inf
            CommandProcess._standby = StandbyTorchrun(self._spec, self._env)
        return self._hidden_failures() if code == 0 else self._poll_stopped() or None

    def _watch_for_dead_ranks(self, over: threading.Event) -> None:
        """Fail the attempt if a task dies and srun keeps waiting for the others, which with NCCL takes ten minutes."""
        seen = dict[int, ProcessExit]()
        while not over.wait(SRUN_POLL_INTERVAL_SECONDS):
            before, seen = seen, self._exits.reported_by_srun()
            if seen and seen != before and self._survivors_stall(over):
                self._is_stalled = True
                return

    def _survivors_stall(self, over: threading.Event) -> bool:
        """Watch the surviving ranks, and return True once they have been idle for `STALL_TIMEOUT_SECONDS`.

        Survivors that keep working are left alone: they may be saving a checkpoint.
        """
        if {rank.world_size for rank in self._all_records().values()} == {1}:
            return False  # Each task trains on its own.
        began = changed = time.monotonic()
        signs: Hashable = None
        while not over.wait(SRUN_POLL_INTERVAL_SECONDS) and time.monotonic() - began < SURVIVOR_WATCH_SECONDS:
            stop = latest_stop_signal(Path(self._spec.folder))
            if (stop and time.time() - stop.t < STOP_SIGNAL_WINDOW_SECONDS) or not self._exits.reported_by_srun():
                return False
            ranks, _ = self._inspect(with_stacks=True, is_last=False)
            if not self._exits.is_srun_command and all(rank.trouble in (UNRESPONSIVE, EXITED) for rank in ranks):
                return False  # The step is over, and the shell script has moved on.
            before, signs = signs, stall_detector.activity_fingerprint(ranks) or self._exits.log_size
            if signs != before:
                changed = time.monotonic()
            elif time.monotonic() - changed > STALL_TIMEOUT_SECONDS:
                return True
        return False

    def _hidden_failures(self) -> list[Failure]:
        """Why a training has failed, though the command has ended with 0, as behind a pipe. Without a sign, it may have
        ended by itself."""
        folders = [self._sockets_dir, *self._remote.folders()]
        trained = {path.stem for folder in folders for path in folder.glob(f"*{parent.TRAINING_MARKER_SUFFIX}")}
        trained |= {str(rank.own_pid) for rank in self._all_records().values()}  # before its first step
        errors = [path.read_text() for path in Path(self._spec.folder).glob("*.error")]
        has_failed = any(f'"pid": {pid},' in error for error in errors for pid in trained)
        has_died = self._exits.reported_by_torchrun() or self._exits.reported_by_srun().keys() & self._all_records()
        return self._diagnose_failures(1) if has_failed or has_died else []

    def _diagnose_failures(self, code: int) -> list[Failure]:
        """Why the command has failed: what torchrun or srun says of its ranks, or they themselves."""
        if code == parent.STILL_TRAINING_EXIT_CODE:
            why = "the command has ended, and its training still ran: add `wait` at the end of the job script"
            return [Failure(reason=why, ending=ExitInfo(error="no wait", is_mistake=True), t=time.time())]
        exits = self._exits.merged_exits(code)
        ranks = self._all_records()
        if not exits:  # neither torchrun nor a Python process has said that it fails
            first = self._spec.first_rank
            ended = ProcessExit(
                t=time.time(), node=self._exits.node_of_error(first), status=code, pid=self._process.pid
            )
            failure = self._rank_failure(first, ended, ranks)
            return [replace(failure, is_sudden=failure.is_sudden or bool(read_command_script(self._spec.flags)))]

        failures = {rank: self._rank_failure(rank, ended, ranks) for rank, ended in exits.items()}
        # A task that died while srun was killing the step can be the cause only if no other failure can.
        causes = [failure for rank, failure in failures.items() if not exits[rank].is_in_teardown]
        return sort_root_cause_first(failures.values() if all(failure.lost_peer for failure in causes) else causes)

    def _rank_failure(self, rank: int, ended: ProcessExit, ranks: Mapping[int, RankRecord]) -> Failure:
        log = Path(self._spec.folder, f"{rank}.log")
        # In a container, torchrun knows another pid.
        known = ranks.get(rank, RankRecord(pid=ended.pid, own_pid=ended.pid))
        status = unwrap_exit_code(log.with_suffix(".error"), known.own_pid, ended.status)
        is_here = ended.node in ("", self._node)
        # This node's count of OOM kills says nothing about another node.
        kills_before = -1 if ended.is_out_of_memory else self._initial_oom_kills if is_here else sys.maxsize
        failure = diagnose_rank_failure(
            log, known.pid or None, status, self._spec.name if is_here else ended.node, kills_before
        )
        has_own_time = not failure.killed and log.with_suffix(".error").exists()
        return replace(failure, output=str(self._log_path(0)), t=failure.t if has_own_time else ended.t)

    # -- what it does ----------------------------------------------------------------------------

    def _local_records(self) -> dict[int, RankRecord]:
        """Return the records of the ranks that are visible from this node, by rank number."""
        return read_records(self._sockets_dir)

    def _all_records(self) -> dict[int, RankRecord]:
        return self._remote.records() | self._local_records()

    def _live_processes(self) -> list[RankProcess]:
        return [
            RankProcess(
                rank=number,
                pid=rank.pid,
                gpu=rank.local,
                socket=self._sockets_dir / str(number),
                stack_dump_path=self._stacks_path(number),
            )
            for number, rank in self._local_records().items()
            if process_state(rank.pid) != "Z"
        ]

    def _pids(self) -> list[int]:
        """The ranks, and what has started them: if somebody stops that, nobody notices a lost rank."""
        ranks = [rank.pid for rank in self._live_processes()]
        parents = {int(stat[1]) for pid in ranks if (stat := parent.proc_stat(pid))}
        return [*ranks, *parents - {self._process.pid}]

    def inspect_ranks(self, *, with_stacks: bool = True, is_last: bool = False) -> list[RankSnapshot]:
        found, reports = self._inspect(with_stacks=with_stacks, is_last=is_last)
        if is_last or not with_stacks:
            return found
        now, used = time.monotonic(), self._child_cpu_seconds() + sum(report.cpu_seconds for report in reports)
        is_unknown = any(report.is_unknown for report in reports) or self._has_unseen_ranks()
        if is_unknown or used - self._last_cpu_sample[1] > MIN_BUSY_CPU_FRACTION * (now - self._last_cpu_sample[0]):
            self._busy_polls += 1
        self._last_cpu_sample = now, used
        first, *others = found or [RankSnapshot(rank=0)]
        return [replace(first, works=self._busy_polls), *others]

    def _inspect(self, *, with_stacks: bool, is_last: bool) -> tuple[list[RankSnapshot], list[NodeReport]]:
        """Return the ranks of all nodes, and the reports of the remote nodes among them."""
        nodes = {number: record.node for number, record in self._local_records().items()}
        dead = {(ended.node, ended.pid) for ended in self._exits.reported_by_srun().values()}
        with ThreadPoolExecutor(1) as pool:
            local = pool.submit(super().inspect_ranks, with_stacks=with_stacks, is_last=is_last)
            reports = self._remote.inspect(dead, with_stacks=with_stacks, is_last=is_last)
        remote = [rank for report in reports for rank in report.ranks]
        if is_last:
            self._save_stacks(remote)
        return [*(replace(rank, node=nodes.get(rank.rank) or rank.node) for rank in local.result()), *remote], reports

    def _has_unseen_ranks(self) -> bool:
        """Return True if ranks may be running on other nodes without having registered. They may well be working."""
        ranks = self._all_records()
        if not self._spans_nodes or (ranks and len(ranks) >= max(rank.world_size for rank in ranks.values())):
            return False
        return not REMOTE_STARTERS.isdisjoint(map(parent.process_name, parent.descendants(self._process.pid)))

    def _child_cpu_seconds(self) -> float:
        """What the processes have used that the ranks have started. If no rank is known yet, or ever: all of the
        command."""
        return child_cpu_seconds([rank.pid for rank in self._live_processes()] or [self._process.pid])

    def profile(self, number: int, seconds: float, path: str) -> str | None:
        problem = super().profile(number, seconds, path)
        return self._remote.profile(number, seconds, path) if problem is None else problem

    def non_torch_trainer_pid(self) -> int:
        """The process that trains if none has loaded torch: the one that has computed most; 0 if one has."""
        if self._local_records() or self._remote.folders():
            return 0
        return max(parent.descendants(self._process.pid), key=cpu_seconds, default=0)

    # -- how it is ended -------------------------------------------------------------------------

    def leave(self) -> None:
        """Have the ranks save, and end. torchrun would give them 30 s."""
        ranks = self._live_processes()
        for rank in ranks:
            with contextlib.suppress(ProcessLookupError):
                os.kill(rank.pid, signal.SIGTERM)
        if not self._remote.terminate() and not ranks:
            self._signal_process_group(signal.SIGTERM)

    def interrupt(self) -> None:
        """What Ctrl-C does to a command in a terminal."""
        self._signal_process_group(signal.SIGINT)

    def _signal_process_group(self, number: signal.Signals) -> None:
        """Tell the command, and what it has in its process group."""
        for pid in parent.descendants(self._process.pid)[:1]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, number)

    def abort(self) -> None:
        if rank_launcher_index(self._spec.flags) is None or not is_srun(self._spec.flags):
            self._process.terminate()  # it ends all that it has started

    def wait(self) -> None:
        deadline = time.monotonic() + IMAGE_CLEANUP_TIMEOUT_SECONDS
        while is_srun(self._spec.flags) and self._process.poll() is None and time.monotonic() < deadline:
            # pyxis removes the unpacked image when the last process in it has ended. If Slurm ended the step, 20 GB
            # would stay.
            for pid in container_pids(str(self._sockets_dir)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(POLL_INTERVAL_SECONDS)
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT_SECONDS)
        self._process.kill()
        self._exit_stack.close()


@contextlib.contextmanager
def serve_peer_pids(place: Path) -> Iterator[None]:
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
        with background_thread(answer):
            yield
            server.shutdown(socket.SHUT_RDWR)


def container_pids(variable: str) -> Iterator[int]:
    """Processes in images that have this text in their variables."""
    own = os.stat("/")
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            root = os.stat(f"/proc/{pid}/root")
            if not os.path.samestat(root, own) and variable.encode() in Path(f"/proc/{pid}/environ").read_bytes():
                yield int(pid)
