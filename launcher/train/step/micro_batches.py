"""Read one rank's share of the numbered micro-batches of each step."""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import pairwise

import torch

from launcher.checkpoints.on_disk import FORMAT_3_MARK
from launcher.config.config_type import JobConfig
from launcher.data import mix
from launcher.data.batch_schedule import FIXED, BatchSchedule
from launcher.data.batches import count_micro_batches
from launcher.data.phases import Phase
from launcher.data.samples import MixedDataset
from launcher.data.tokens import TokenFileInfo, token_files
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.quorum.collectives import broadcast_from_rank_0

#: How long to retry failed reads. It must be below 300 s, when the other ranks of the group time out.
READ_TIMEOUT_SECONDS = 240.0
#: Interval between retries of a failed read.
RETRY_INTERVAL_SECONDS = 5.0


class MicroBatchLoader:
    """Reads and prefetches this rank's samples of a micro-batch, given the step and the micro-batch's number in it.

    The contents do not depend on which group reads them, except with LocalSGD and DiLoCo. There, the numbers count only
    the micro-batches in this group's fixed share of the step.
    """

    def __init__(self, config: JobConfig, model: ReplicaModel) -> None:
        """Find the token files and build the dataset. All ranks of the group must call this.

        With LocalSGD and DiLoCo, the loader reads only this group's share of each step.
        """
        training = config.training
        self.data_location = ", ".join(part.path for part in mix.parse_mix(training.dataset, training.dataset_path))
        """The paths of the token files, for use in messages."""

        self._model = model
        self.local_batch_size = training.local_batch_size
        """Number of samples that this rank reads per micro-batch."""
        self._micro_batches_per_step = count_micro_batches(
            training.global_batch_size, self.local_batch_size, model.dp_size
        )
        """Number of micro-batches per step, across all groups."""
        samples = self._micro_batches_per_step * self.local_batch_size * model.dp_size

        self._indices = range(self._micro_batches_per_step)
        """The micro-batches that this loader can read: all of them or, with LocalSGD and DiLoCo, this group's fixed
        share, which does not change if other groups are lost."""
        group = config.fault_tolerance
        if group.enable and group.semi_sync_method:
            self._indices = self._indices[group.replica_id % self._micro_batches_per_step :: group.group_size]
        self.count = len(self._indices)
        self.tokens_per_step = samples * training.seq_len * self.count // self._micro_batches_per_step
        """Number of tokens in `count` micro-batches."""

        self.phase = Phase.from_config(config, samples)
        self._samples = MixedDataset(self.phase, find_token_files)
        self.digest = self._samples.digest
        """Digest that identifies the data of all steps."""
        self.checkpoint_digest = self.digest if training.batch_schedule == FIXED else self.digest | FORMAT_3_MARK
        self.schedule = BatchSchedule(self._micro_batches_per_step)
        """The sizes of this run's steps, up to the current one. `launcher.train.step.step_sizes` replaces it."""
        self._micro_batch_samples = self.local_batch_size * model.dp_size

        self._is_pinned = model.device.type != "cpu"
        """True if micro-batches are pinned, so that the GPU can copy them asynchronously."""
        self._prefetched: dict[int, Future[torch.Tensor]] = {}
        """The micro-batch being prefetched, keyed by its first sample."""

    def size(self, step: int) -> int:
        """Return how many of this loader's `count` micro-batches ``step`` has."""
        return min(self.count, self.schedule.size(step))

    def shortfall_samples(self, step: int) -> int:
        """Return how many samples the steps of this phase before ``step`` lack, compared with full batches."""
        return self.phase.start.shortfall + self.schedule.shortfall(step) * self._micro_batch_samples

    def _step_start(self, step: int) -> int:
        """Return the position of the first sample of ``step``."""
        return step * self.phase.samples - self.shortfall_samples(step)

    def _first_sample(self, step: int, number: int) -> int:
        """Return the position of this rank's first sample in micro-batch ``number`` of ``step``."""
        part = self._indices[number] * self._model.dp_size + self._model.dp_rank
        return self._step_start(step) + part * self.local_batch_size

    def iter_step(self, step: int, numbers: range) -> Iterator[torch.Tensor]:
        """Yield this rank's samples for the micro-batches ``numbers``, prefetching one ahead, even into the next step.

        The prefetch of the next step's first micro-batch assumes that the groups stay the same.
        """
        needed = [*((step, number) for number in numbers), *((step + 1, number) for number in numbers[:1])]
        for this, following in pairwise(needed):
            samples = self.take(*this)
            first = self._first_sample(*following)
            self._prefetched = {first: self._start_prefetch(first)}
            yield samples

    def take(self, step: int, number: int) -> torch.Tensor:
        """Return a micro-batch, waiting for its prefetch or else reading it, and pin it if training on a GPU."""
        prefetched = self._prefetched.get(self._first_sample(step, number))
        samples = prefetched.result() if prefetched else self.read(step, number)
        return samples.pin_memory() if self._is_pinned else samples

    def _start_prefetch(self, first: int) -> Future[torch.Tensor]:
        """Start reading a micro-batch in a new thread, and return a future for the samples or the error."""
        samples = Future[torch.Tensor]()

        def read() -> None:
            """Read the micro-batch, and store the samples or the error in the future."""
            try:
                samples.set_result(self._read_from(first))
            except BaseException as error:
                samples.set_exception(error)

        # Use a daemon thread: at exit, Python would wait for an executor's thread for as long as the disk hangs.
        threading.Thread(target=read, name="data", daemon=True).start()
        return samples

    def read(self, step: int, number: int) -> torch.Tensor:
        """Read this rank's samples of micro-batch ``number`` of ``step``."""
        return self._read_from(self._first_sample(step, number))

    def _read_from(self, first: int) -> torch.Tensor:
        """Read a local batch that starts at sample ``first``, retrying I/O errors for up to `READ_TIMEOUT_SECONDS`.

        Without retries, an outage of the shared file system would crash all replica groups at once.
        """
        deadline = time.monotonic() + READ_TIMEOUT_SECONDS
        while True:
            try:
                return torch.from_numpy(self._samples.batch(first, self.local_batch_size))
            except OSError as error:
                if time.monotonic() > deadline:
                    raise
                print(f"could not read the training data ({error}); retrying", flush=True)
                time.sleep(RETRY_INTERVAL_SECONDS)

    def describe_samples(self, step: int) -> str:
        """Return a message with the positions of a step's samples in the training order and the token file paths."""
        first, last = self._step_start(step) + 1, self._step_start(step + 1)
        return f"samples {first} to {last} of the run, from {self.data_location}"

    def dummy_batch(self) -> torch.Tensor:
        """Return a micro-batch of zeros with the shape of a real one."""
        return torch.zeros(self.local_batch_size, self._model.config.training.seq_len + 1, dtype=torch.int64)


def find_token_files(path: str) -> list[TokenFileInfo]:
    """Return the token files at ``path`` on every rank, or raise ValueError if they are missing or corrupt.

    All ranks of the group must call this. Rank 0 lists the files and broadcasts the result or the error, because there
    can be 50,000 files and all ranks start at the same time.
    """

    def find() -> list[TokenFileInfo] | ValueError:
        """Return the token files, or return the ValueError so that it can be broadcast."""
        try:
            return token_files(path)
        except ValueError as error:
            return error

    files = broadcast_from_rank_0(find)
    if isinstance(files, ValueError):
        raise files
    return files


def repr_digest(*values: object) -> int:
    """Return a non-negative 56-bit hash of the ``repr`` of the arguments."""
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=7).digest())
