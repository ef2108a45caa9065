"""Run the command of `launcher run`, passing its standard streams and signals through."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import stat
import subprocess
import threading
import time
from pathlib import Path

from launcher.common import parent
from launcher.common.errors import KitError
from launcher.common.logs import logger
from launcher.common.system import signal_processes
from launcher.extras.own_command.parsing.script_copy import with_script_copy
from launcher.extras.own_command.parsing.shell_script import SHELLS
from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.run.directory import run_from_rank_log_dir
from launcher.slurm.commands import Slurm

#: Delay before a signal is forwarded. Within this time, Slurm or the terminal may also signal the command directly.
SIGNAL_FORWARD_DELAY_SECONDS = 0.3
#: Timeout for copying the remaining output after the command exits.
OUTPUT_DRAIN_TIMEOUT_SECONDS = 5.0
#: Capacity of a pipe.
PIPE_BYTES = 1 << 16
#: The flag that makes ``tee(2)`` non-blocking.
SPLICE_F_NONBLOCK = 2

#: Prefixes of the names of MPI launchers.
MPI_LAUNCHERS = ("mpirun", "mpiexec", "prterun", "orterun")


class ReplayableStdin:
    """The command's stdin, replayed for each attempt if it is a file or data that was already in a pipe at startup."""

    def __init__(self) -> None:
        self._start_offset: int | None = None
        self._pipe_content = b""
        self._is_used = False
        with contextlib.suppress(OSError):
            mode = os.fstat(0).st_mode
            if stat.S_ISREG(mode):
                self._start_offset = os.lseek(0, 0, os.SEEK_CUR)
            elif stat.S_ISFIFO(mode):  # A short here-document (<<) arrives in a pipe.
                self._pipe_content = _peek_stdin_pipe()

    def open(self) -> int | None:
        """Prepare stdin for the next attempt, and return a descriptor or None to inherit it.

        The caller must close the descriptor.
        """
        is_first = not self._is_used
        self._is_used = True
        if self._start_offset is not None and not is_first:
            os.lseek(0, self._start_offset, os.SEEK_SET)
        if not self._pipe_content or is_first:
            return None
        read_fd, write_fd = os.pipe()
        os.write(write_fd, self._pipe_content)
        os.close(write_fd)
        return read_fd


def _peek_stdin_pipe() -> bytes:
    """Return the pending data of the stdin pipe, without consuming it or blocking."""
    read_fd, write_fd = os.pipe()
    size = ctypes.CDLL(None).tee(0, write_fd, PIPE_BYTES, SPLICE_F_NONBLOCK)
    os.close(write_fd)
    with open(read_fd, "rb") as copy:
        return copy.read() if size > 0 else b""


class ForegroundCommand(CommandProcess):
    """Runs the command of `launcher run` in the launcher's session, passing standard streams and signals through."""

    _stdin: ReplayableStdin | None = None

    @property
    def exit_code(self) -> int:
        """The exit code as a shell would report it, or 1 if the command is still running."""
        code = self._process.poll()
        return 1 if code is None else code if code >= 0 else 128 - code

    def _spawn(self, log: Path) -> None:
        """Start the command, and tee its non-terminal output into ``log``."""
        ForegroundCommand._stdin = ForegroundCommand._stdin or ReplayableStdin()
        file = ForegroundCommand._stdin.open()
        argv = [*self._spec.flags, *self._spec.resume_flags]
        words = parent.die_with_parent_argv(
            with_script_copy(argv, run_from_rank_log_dir(self._spec.folder).script), parent.SAME_SESSION_FLAG
        )
        # Progress bars need the real terminal. If both streams go to one file, a single pipe keeps the lines in order.
        out, err = (None if os.isatty(stream) else subprocess.PIPE for stream in (1, 2))
        with contextlib.suppress(OSError):  # one of them is closed
            err = subprocess.STDOUT if out and err and os.path.sameopenfile(1, 2) else err
        self._process = subprocess.Popen(words, env=self._env, stdin=file, stdout=out, stderr=err)
        if file is not None:
            os.close(file)
        for stream, output in ((1, self._process.stdout), (2, self._process.stderr)):
            if output is None:
                continue
            copier = threading.Thread(target=_tee_output, args=(output.fileno(), stream, log), daemon=True)
            copier.start()
            self._exit_stack.callback(output.close)
            self._exit_stack.callback(copier.join, OUTPUT_DRAIN_TIMEOUT_SECONDS)

    def forward_signal(self, number: int) -> None:
        """Forward a signal, unless the sender also signaled the command directly."""
        time.sleep(SIGNAL_FORWARD_DELAY_SECONDS)
        if parent.has_pending_signal(self._process.pid, number):
            return
        if number == signal.SIGTERM and self._terminate_steps():
            return
        pids = parent.descendants(self._process.pid)[:1]
        if number == signal.SIGTERM and set(map(parent.process_name, pids)) & {*SHELLS, "slurm_script"}:
            # Signal the ranks instead, because the shell would exit before they could save.
            pids = [rank.pid for rank in self._live_processes()] or pids
        signal_processes(pids, number)

    def leave(self) -> None:
        """Request a graceful exit with SIGTERM."""
        if self._live_processes() and self._env.get("SLURM_JOB_NUM_NODES", "1") == "1":
            super().leave()
        else:
            self.forward_signal(signal.SIGTERM)

    def _terminate_steps(self) -> bool:
        """Send SIGTERM to the command's job steps, or return False if it has none or uses MPI.

        The tasks of an MPI launcher are daemons, and the launcher forwards the signal itself.
        """
        names = {pid: parent.process_name(pid) for pid in parent.descendants(self._process.pid)}
        sruns = [pid for pid, name in names.items() if name == "srun"]
        if (
            not sruns
            or "SLURM_JOB_ID" not in self._env
            or any(name.startswith(MPI_LAUNCHERS) for name in names.values())
        ):
            return False
        slurm, ranks = Slurm(), {rank.pid for rank in self._live_processes()}
        try:
            if not (steps := slurm.srun_step_ids(run_from_rank_log_dir(self._spec.folder).slurm_job_id, sruns)):
                return False
            slurm.terminate_steps(steps)
            ranks &= set(names)  # The others are tasks of the steps.
        except KitError as error:  # The job may be ending, in which case Slurm has signaled its steps.
            logger.warning(
                f"could not send SIGTERM to the command's job steps, so only local ranks receive it: {error}"
            )
        signal_processes(ranks, signal.SIGTERM)
        return True

    def abort(self) -> None:
        """Make the wrapper process kill the command's process tree, without waiting for it."""
        self._process.send_signal(signal.SIGQUIT)


def _tee_output(source: int, stream: int, log: Path) -> None:
    with contextlib.ExitStack() as opened, contextlib.suppress(OSError):
        file = None
        with contextlib.suppress(OSError):  # a full disk
            file = opened.enter_context(log.open("ab", buffering=0))
        while data := os.read(source, PIPE_BYTES):
            if file is not None:
                with contextlib.suppress(OSError):
                    file.write(data)
            while data:
                data = data[os.write(stream, data) :]
