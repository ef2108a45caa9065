"""The command of `launcher run` on this node. It reads, writes and hears what it would without this kit."""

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
from launcher.common.launcher_log import log_error
from launcher.own_command.running_command import Command
from launcher.own_command.script_copy import with_copy
from launcher.own_command.shell_script import SHELLS
from launcher.run import run_of
from launcher.slurm import Slurm

#: Seconds in which Slurm sends a signal to all processes of a job, or a terminal to all of a command line.
SEND_SECONDS = 0.3
#: Seconds for the last output of a command that has ended.
OUTPUT_SECONDS = 5.0
#: Bytes that a pipe holds, and flag by which Linux does not wait for more (``SPLICE_F_NONBLOCK``).
PIPE, AT_ONCE = 1 << 16, 2

#: Prefixes of the names of MPI launchers.
MPI = ("mpirun", "mpiexec", "prterun", "orterun")


class Input:
    """What the command reads. Each start gets it from the beginning, as far as that can be had again."""

    def __init__(self) -> None:
        self._begin: int | None = None
        self._text = b""
        self._is_used = False
        with contextlib.suppress(OSError):
            mode = os.fstat(0).st_mode
            if stat.S_ISREG(mode):
                self._begin = os.lseek(0, 0, os.SEEK_CUR)
            elif stat.S_ISFIFO(mode):  # a short text in a script (<<) is in a pipe
                self._text = _copy_of_pipe()

    def open(self) -> int | None:
        """A file for the next start; None: that of this process."""
        is_first, self._is_used = not self._is_used, True
        if self._begin is not None and not is_first:
            os.lseek(0, self._begin, os.SEEK_SET)
        if not self._text or is_first:
            return None
        end, begin = os.pipe()
        os.write(begin, self._text)
        os.close(begin)
        return end


def _copy_of_pipe() -> bytes:
    """What is in the pipe now from which this process reads. It stays there."""
    end, begin = os.pipe()
    found = ctypes.CDLL(None).tee(0, begin, PIPE, AT_ONCE)
    os.close(begin)
    with open(end, "rb") as copy:
        return copy.read() if found > 0 else b""


class TypedCommand(Command):
    """The command, as its launcher sees it."""

    _input: Input | None = None

    @property
    def exit_code(self) -> int:
        """As a shell has it. 1: the launcher has ended the command."""
        code = self._command.poll()
        return 1 if code is None else code if code >= 0 else 128 - code

    def _begin(self, log: Path) -> None:
        TypedCommand._input = TypedCommand._input or Input()
        file = TypedCommand._input.open()
        typed = [*self._start.flags, *self._start.resume_flags]
        words = parent.bound(with_copy(typed, run_of(self._start.folder).script), parent.TYPED)
        # A progress bar needs the terminal itself. In one file, the lines must stay in their order.
        out, err = (None if os.isatty(stream) else subprocess.PIPE for stream in (1, 2))
        with contextlib.suppress(OSError):  # one of them is closed
            err = subprocess.STDOUT if out and err and os.path.sameopenfile(1, 2) else err
        self._command = subprocess.Popen(words, env=self._env, stdin=file, stdout=out, stderr=err)
        if file is not None:
            os.close(file)
        for stream, output in ((1, self._command.stdout), (2, self._command.stderr)):
            if output is None:
                continue
            copies = threading.Thread(target=_copy, args=(output.fileno(), stream, log), daemon=True)
            copies.start()
            self._open.callback(output.close)
            self._open.callback(copies.join, OUTPUT_SECONDS)

    def send(self, number: int) -> None:
        """Hand a signal on to the command, unless it was sent to the command, too."""
        time.sleep(SEND_SECONDS)
        if parent.has_pending(self._command.pid, number):
            return
        if number == signal.SIGTERM and self._terminate_steps():
            return
        pids = parent.descendants(self._command.pid)[:1]
        if number == signal.SIGTERM and {*map(parent.name_of, pids)} & {*SHELLS, "slurm_script"}:
            pids = [rank.pid for rank in self._living()] or pids  # the shell would end, and its ranks could not save
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def leave(self) -> None:
        if self._living() and self._env.get("SLURM_JOB_NUM_NODES", "1") == "1":
            super().leave()
        else:
            self.send(signal.SIGTERM)

    def _terminate_steps(self) -> bool:
        """Send SIGTERM to the tasks of the command's srun processes and to its own ranks. Return False if there are no
        such tasks, or if they are the daemons of an MPI launcher, which forwards the signal itself."""
        names = {pid: parent.name_of(pid) for pid in parent.descendants(self._command.pid)}
        sruns = [pid for pid, name in names.items() if name == "srun"]
        if not sruns or "SLURM_JOB_ID" not in self._env or any(name.startswith(MPI) for name in names.values()):
            return False
        slurm, ranks = Slurm(), {rank.pid for rank in self._living()}
        try:
            if not (steps := slurm.steps_of_sruns(run_of(self._start.folder).job, sruns)):
                return False
            slurm.terminate_steps(steps)
            ranks &= {*names}  # The others are tasks of the steps.
        except KitError as error:  # The job may be ending, in which case Slurm has signaled its steps.
            log_error(f"could not send SIGTERM to the command's job steps, so only local ranks receive it: {error}")
        for pid in ranks:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        return True

    def kill(self) -> None:
        self._command.send_signal(signal.SIGQUIT)


def _copy(source: int, stream: int, log: Path) -> None:
    """Write what the command says to where it would go without this kit, and to a log."""
    with contextlib.ExitStack() as opened, contextlib.suppress(OSError):
        file = None
        with contextlib.suppress(OSError):  # a full disk
            file = opened.enter_context(log.open("ab", buffering=0))
        while text := os.read(source, PIPE):
            with contextlib.suppress(OSError):
                file and file.write(text)
            while text:
                text = text[os.write(stream, text) :]
