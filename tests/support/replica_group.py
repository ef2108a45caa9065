"""A replica group of several ranks that trains alone. Each rank is a process of its own."""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from launcher.common.network import free_port
from launcher.settings import Settings
from tests.support.data_files import write_tokens
from tests.support.paths import REPOSITORY

#: Of every training.
SHORT = ("--fault_tolerance.no_enable", "--lr_scheduler.warmup_steps=2", "--training.seq_len=16")
#: Seconds for all ranks of a training.
PATIENCE = 200.0
#: Of ``<linux/prctl.h>``: a process gets a signal when its parent ends.
PR_SET_PDEATHSIG = 1


class Group:
    """Trains on request."""

    def __init__(self, folder: Path, line: Connection) -> None:
        self.folder = folder
        self._line = line

    def train(self, name: str, ranks: int, *flags: str) -> dict[int, tuple[float, float]]:
        """Train with torchtitan's flags.

        Returns:
            The loss and the norm of the gradients at each step.
        """
        self._line.send((name, ranks, flags))
        assert self._line.poll(PATIENCE + 30), "the ranks hang"
        errors = [error for error in self._line.recv() if error]
        assert not errors, errors[0]
        return {event["step"]: (event["loss"], event["grad_norm"]) for event in self.events(name, "metrics")}

    def events(self, name: str, kind: str) -> list[dict[str, Any]]:
        """What the first rank has recorded."""
        lines = (self.folder / f"{name}.0.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def checkpoint(self, name: str, step: int) -> Path:
        return self.folder / name / "checkpoint" / f"step-{step}"


@contextmanager
def group(folder: Path) -> Iterator[Group]:
    """Ranks are forked from a process that has made all imports, and that has no threads."""
    write_tokens(folder / "data" / "tokens", [n * n % 2048 for n in range(5000)])
    context = multiprocessing.get_context("spawn")
    mine, theirs = context.Pipe()
    process = context.Process(target=serve, args=(theirs, folder))
    process.start()
    theirs.close()
    try:
        yield Group(folder, mine)
    finally:
        process.kill()
        process.join()


def serve(line: Connection, folder: Path) -> None:
    """Train as often as the test wants it."""
    os.chdir(REPOSITORY)
    os.environ.update({**Settings(compare_every=0).rank_env(), "TFT_DEVICE": "cpu", "OMP_NUM_THREADS": "1"})
    from launcher.train import trainer

    trainer.load_torchtitan()
    import launcher.train.loop  # noqa: F401
    from launcher.train import titan

    own = [
        f"--job.config_file={REPOSITORY / 'configs' / 'debug-cpu.toml'}",
        f"--training.dataset_path={folder / 'data'}",
    ]
    context = multiprocessing.get_context("fork")
    while True:
        name, ranks, flags = line.recv()
        (folder / name).mkdir()  # as submit does: ranks never make the folder of a run
        config = titan.load_config([*own, f"--job.dump_folder={folder / name}", *SHORT, *flags])
        port = free_port()  # none that a connection may get before rank 0 listens there

        pipes = []
        processes = []
        for rank in range(ranks):
            mine, theirs = context.Pipe(duplex=False)
            process = context.Process(target=one_rank, args=(theirs, folder / name, rank, ranks, port, config))
            process.start()
            theirs.close()
            pipes.append(mine)
            processes.append(process)

        said = [heard(pipe) for pipe in pipes]
        for process in processes:
            process.kill()
            process.join()

        line.send(said)


def heard(pipe: Connection) -> str:
    """Why a rank has failed, or nothing."""
    try:
        return str(pipe.recv()) if pipe.poll(PATIENCE) else "a rank hangs"
    except EOFError:
        return "a rank was killed"


def one_rank(answer: Connection, place: Path, rank: int, ranks: int, port: int, config: Any) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    about = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    os.environ.update({key: str(value) for key, value in about.items()}, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    from launcher.train.loop import Trainer
    from launcher.train.recorder import Recorder

    with Path(f"{place}.{rank}.log").open("w") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())

    error = ""
    recorder = Recorder(f"{place}.{rank}.jsonl", replica=0, rank=rank, attempt=1)
    try:
        Trainer(config, recorder).run()
    except BaseException:
        error = traceback.format_exc()
    recorder.flush()
    answer.send(error)
