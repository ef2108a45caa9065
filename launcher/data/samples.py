"""Training data by position: what sample number n contains follows from n alone.

So any replica group can compute any part of a step, and there is no state of a data loader to save.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import grain
import numpy as np

from launcher.data import mix, phases
from launcher.data.tokens import TokenFileInfo, token_files

#: Finds the token files of a folder, as `token_files` does.
TokenFileFinder = Callable[[str], list[TokenFileInfo]]


class TokenDataset:
    """Sequences of tokens, by position, endless.

    All token files are read as one long stream. A sample is ``seq_len + 1`` tokens of it: inputs, and
    labels one token later. The order of the samples is shuffled anew in each epoch.
    """

    def __init__(self, path: str, seq_len: int, seed: int | None, find: TokenFileFinder = token_files) -> None:
        """
        Args:
            path: a folder of token files, or one such file (launcher/data/tokens.py).
            seed: from 0 to 2**32 - 1; None keeps the order of the files, for validation.

        Raises:
            ValueError: there are no token files, one is not whole, or they hold too few tokens.
        """
        self._files = find(path)
        self.files = [(file.path.name, file.length) for file in self._files]
        """Name and number of tokens of each file."""
        self._file_ends = np.cumsum([file.length for file in self._files])
        """Where each file ends in the stream."""

        self._seq_len = seq_len
        self._num_samples = int(self._file_ends[-1] - 1) // seq_len
        if self._num_samples < 1:
            raise ValueError(
                f"{path} has {self._file_ends[-1]} tokens, and one sample needs {seq_len + 1}: add data, or "
                "choose a smaller training.seq_len"
            )

        order = grain.MapDataset.range(self._num_samples)
        self._order = (order if seed is None else order.shuffle(seed=seed)).repeat()

    def __len__(self) -> int:
        """Number of samples in one epoch."""
        return self._num_samples

    def batch(self, first: int, count: int) -> np.ndarray:
        """Samples ``first`` to ``first + count - 1`` as int64, of shape [count, seq_len + 1]."""
        rows = [self._read_sample(self._order[number]) for number in range(first, first + count)]
        return np.stack(rows).astype(np.int64)

    def source(self, number: int) -> tuple[str, int]:
        """File in which a sample begins, and its first token there."""
        file, begin = self._locate_token(self._order[number] * self._seq_len)
        return str(file.path), begin

    def _read_sample(self, sample: int) -> np.ndarray:
        missing = self._seq_len + 1
        stop = sample * self._seq_len + missing

        pieces = []
        while missing:  # a sample may begin in one file and end in another
            file, begin = self._locate_token(stop - missing)
            count = min(missing, file.length - begin)
            pieces.append(_read_tokens(file, begin, count))
            missing -= count
        return np.concatenate(pieces)

    def _locate_token(self, token: int) -> tuple[TokenFileInfo, int]:
        """The file that has a token of the stream, and the number of the token there."""
        number = int(np.searchsorted(self._file_ends, token, side="right"))
        file = self._files[number]
        return file, token - int(self._file_ends[number]) + file.length


def _read_tokens(file: TokenFileInfo, start: int, count: int) -> np.ndarray:
    """Some tokens of a file.

    The file is not mapped into memory: each map is also an open file, the system limits both, and so do some network
    disks.
    """
    kind = np.dtype(file.dtype)
    with file.path.open("rb", buffering=4096) as opened:  # the usual buffer has 4 MB on Lustre, and would be filled
        opened.seek(start * kind.itemsize)
        return np.frombuffer(opened.read(count * kind.itemsize), kind, count)


class MixedDataset:
    """Samples of one or several datasets, by position, endless."""

    def __init__(
        self,
        parts: Sequence[mix.MixEntry],
        seq_len: int,
        seed: int,
        *,
        start_position: int = 0,
        tokens_read: Mapping[str, int] | None = None,
        find: TokenFileFinder = token_files,
    ) -> None:
        """
        Args:
            parts: as `launcher.data.mix.parse_mix` gives them.
            begin: position of the first sample.
            read: tokens of each folder that were read before that.
        """
        self._datasets = [TokenDataset(part.path, seq_len, seed, find) for part in parts]
        self._shares = [part.share for part in parts]
        self._start_position = start_position
        self._samples_consumed = [(tokens_read or {}).get(part.path, 0) // seq_len for part in parts]
        """Samples of each dataset that were read before the first one."""

        files = [samples.files for samples in self._datasets]
        named = [(part.name, str(part.share)) for part in parts]
        self.fingerprint_data: object = files[0] if len(parts) == 1 else list(zip(named, files, strict=True))
        """What the digest of the data stands for. That of one dataset is in the checkpoints of older versions."""
        if start_position:
            self.fingerprint_data = self.fingerprint_data, start_position, self._samples_consumed

    @classmethod
    def from_config(cls, config: Any, samples: int, find: TokenFileFinder = token_files) -> MixedDataset:
        """What the steps of a training read, with so many samples each."""
        training = config.training
        before = phases.parse_phases(training.phases)
        return cls(
            mix.parse_mix(training.dataset, training.dataset_path),
            training.seq_len,
            config.debug.seed or 0,
            start_position=phases.steps_done(before) * samples,
            tokens_read=phases.tokens_read(before),
            find=find,
        )

    def batch(self, first: int, count: int) -> np.ndarray:
        """Samples ``first`` to ``first + count - 1`` as int64, of shape [count, seq_len + 1]."""
        places = map(self._locate_sample, range(first, first + count))
        return np.concatenate([samples.batch(number, 1) for samples, number in places])

    def source(self, position: int) -> tuple[str, int]:
        """File in which a sample begins, and its first token there."""
        samples, number = self._locate_sample(position)
        return samples.source(number)

    def _locate_sample(self, position: int) -> tuple[TokenDataset, int]:
        """The dataset that has the sample at a position, and the number of the sample there."""
        dataset, sample = mix.locate_sample(position - self._start_position, self._shares)
        return self._datasets[dataset], self._samples_consumed[dataset] + sample
