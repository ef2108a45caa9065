"""Open a rank's token files, and retry reads while a file is unavailable or changed.

A rank whose retries expire cannot raise, because the other ranks wait for it in collectives, and all of them are needed
for a save. It computes on zeros instead. These invariants hold:

1. No result of those zeros is committed, compared or logged: `TokenReader.fail_step` precedes each exchange.
2. After that failed step, all ranks of the group stop, and the step before it has a checkpoint (`Trainer.run`).
"""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np
import torch
import torch.distributed as dist

from launcher.common.errors import LAUNCHER
from launcher.common.events.event_types import BusyEvent
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.data.identity import ChangedFileError, Dataset, VerifiedFile, identify_dataset, verified_files
from launcher.train.quorum.collectives import broadcast_from_rank_0, max_over_ranks
from launcher.train.quorum.step_manager import StepManager
from launcher.train.runtime.recorder import Recorder

#: How long to retry failed reads. It must be below 300 s, when the other ranks of the group time out.
READ_TIMEOUT_SECONDS = 240.0
#: Interval between retries of a failed read.
RETRY_INTERVAL_SECONDS = 5.0


class TokenReader:
    """Tracks the training and validation datasets that a rank has opened, and whether a read has failed for good."""

    def __init__(self, recorder: Recorder) -> None:
        self.datasets: dict[str, Dataset] = {}
        """The contents of each dataset when it was opened, by path."""
        self._recorder = recorder
        self._failure: OSError | None = None

    def find_files(self, path: str) -> list[VerifiedFile]:
        """Add the dataset at ``path`` to `datasets` and return its files, or raise ValueError if they are unusable.

        All ranks of the group must call this. Rank 0 lists the files and broadcasts the result or the error, because
        there can be 50,000 files and all ranks start at the same time.
        """

        def find() -> list[VerifiedFile] | ValueError:
            try:
                return verified_files(path)
            except ValueError as error:
                return error

        files = broadcast_from_rank_0(find)
        if isinstance(files, ValueError):
            raise files
        self.datasets[path] = identify_dataset(path, files)
        return files

    def read(self, read_samples: Callable[[], np.ndarray], rows: int, seq_len: int) -> torch.Tensor:
        """Return the result of ``read_samples``, or zeros once any read has failed for `READ_TIMEOUT_SECONDS`."""
        deadline = time.monotonic() + READ_TIMEOUT_SECONDS
        while self._failure is None:
            try:
                return torch.from_numpy(read_samples())
            except OSError as error:
                if time.monotonic() > deadline:
                    self._failure = error
                    # Other ranks may still have retries ahead, and a restart as a hung group would prevent the save.
                    self._recorder.record(BusyEvent(what="checkpoint"))
                else:
                    print(f"could not read the training data ({error}); retrying", flush=True)
                    time.sleep(RETRY_INTERVAL_SECONDS)
        return torch.zeros(rows, seq_len + 1, dtype=torch.int64)

    def fail_step(self, manager: StepManager) -> None:
        """Report a failed read to ``manager``, if there was one, so that the next exchange fails in all groups."""
        if self._failure is not None:
            manager.report_error(self._failure)

    def gather_failure(self) -> OSError | None:
        """Return the failed read of the first rank that has one, or None. All ranks of the group must call this."""
        (has_failure,) = max_over_ranks(self._failure is not None)
        if not has_failure:
            return None
        failures: list[OSError | None] = [None] * dist.get_world_size()
        dist.all_gather_object(failures, self._failure)
        return next(filter(None, failures))


def exit_for_failed_read(failure: OSError, run: str) -> RankExit:
    """Return the exit of a group whose retries expired. A restart can help only if the file system was at fault."""
    problem = f"error: a token file was unavailable for {READ_TIMEOUT_SECONDS:.0f} s ({failure})"
    if isinstance(failure, ChangedFileError | FileNotFoundError):
        return RankExit(f"{problem}. Restore it, then run `{LAUNCHER} submit --resume {run}`", Cause.MISMATCH)
    return RankExit(f"{problem}. Check the file system", Cause.CRASH)
