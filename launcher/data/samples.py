"""Read training samples by position. The content of sample n depends only on n and the configuration.

Any replica group can therefore compute any part of a step, and there is no data loader state to checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable

import grain
import numpy as np

from launcher.data import mix
from launcher.data.identity import VerifiedFile, verified_files
from launcher.data.phases import Phase

#: A function that lists the token files at a path, such as `verified_files`.
TokenFileFinder = Callable[[str], list[VerifiedFile]]


class TokenDataset:
    """An endless sequence of samples from one dataset, accessed by position.

    The token files are treated as one continuous stream. A sample is ``seq_len + 1`` consecutive tokens: the inputs,
    and the labels shifted by one token. If a seed is given, the samples are reshuffled in every epoch.
    """

    def __init__(self, path: str, seq_len: int, seed: int | None, find: TokenFileFinder = verified_files) -> None:
        """Find the token files and set up the sample order.

        Args:
            path: A folder of token files or a single token file (see `launcher/data/tokens.py`).
            seq_len: Number of input tokens per sample.
            seed: Shuffle seed from 0 to 2**32 - 1, or None to keep the file order, as for validation.
            find: Lists the token files.
        """
        self._files = find(path)
        self.files = [(file.path.name, file.length) for file in self._files]
        """Name and token count of each file."""
        self._file_ends = np.cumsum([file.length for file in self._files])
        """Position in the stream at which each file ends."""

        self._seq_len = seq_len
        self._num_samples = int(self._file_ends[-1] - 1) // seq_len
        if self._num_samples < 1:
            raise ValueError(
                f"{path} has {self._file_ends[-1]} tokens, but one sample needs {seq_len + 1}; add data or lower "
                "training.seq_len"
            )

        order = grain.MapDataset.range(self._num_samples)
        self._order = (order if seed is None else order.shuffle(seed=seed)).repeat()

    def __len__(self) -> int:
        """Return the number of samples in one epoch."""
        return self._num_samples

    def batch(self, first: int, count: int) -> np.ndarray:
        """Return samples ``first`` to ``first + count - 1`` as an int64 array of shape [count, seq_len + 1]."""
        rows = [self._read_sample(self._order[number]) for number in range(first, first + count)]
        return np.stack(rows).astype(np.int64)

    def source(self, number: int) -> tuple[str, int]:
        """Return the file and token offset at which sample ``number`` starts after shuffling."""
        file, offset = self._locate_token(self._order[number] * self._seq_len)
        return str(file.path), offset

    def _read_sample(self, sample: int) -> np.ndarray:
        """Read a sample by its number in file order, not in shuffled order."""
        missing = self._seq_len + 1
        stop = sample * self._seq_len + missing

        pieces = []
        while missing:  # A sample may span several files.
            file, offset = self._locate_token(stop - missing)
            count = min(missing, file.length - offset)
            pieces.append(_read_tokens(file, offset, count))
            missing -= count
        return np.concatenate(pieces)

    def _locate_token(self, token: int) -> tuple[VerifiedFile, int]:
        """Map a position in the stream to a file and a token offset within that file."""
        number = int(np.searchsorted(self._file_ends, token, side="right"))
        file = self._files[number]
        return file, token - int(self._file_ends[number]) + file.length


def _read_tokens(file: VerifiedFile, start: int, count: int) -> np.ndarray:
    dtype = np.dtype(file.dtype)
    return np.frombuffer(file.read(start * dtype.itemsize, count * dtype.itemsize), dtype)


class MixedDataset:
    """An endless sequence of samples from a weighted mix of datasets, accessed by position."""

    def __init__(self, phase: Phase, find: TokenFileFinder = verified_files) -> None:
        """Open each dataset to continue where earlier phases stopped."""
        parts = phase.parts
        self._datasets = [TokenDataset(part.path, phase.seq_len, phase.seed, find) for part in parts]
        self._shares = [part.share for part in parts]
        self._start_position = phase.start.step * phase.samples
        self._samples_consumed = phase.samples_before()
        """Number of samples consumed from each dataset in earlier phases."""
        self.digest = phase.digest({part.path: each.files for part, each in zip(parts, self._datasets, strict=True)})
        """Digest that identifies the data of all steps."""

    def batch(self, first: int, count: int) -> np.ndarray:
        """Return consecutive samples as an int64 array of shape [count, seq_len + 1].

        ``first`` must be in the current phase.
        """
        locations = map(self._locate_sample, range(first, first + count))
        return np.concatenate([samples.batch(number, 1) for samples, number in locations])

    def source(self, position: int) -> tuple[str, int]:
        """Return the file and token offset of a sample, which must be in the current phase."""
        samples, number = self._locate_sample(position)
        return samples.source(number)

    def _locate_sample(self, position: int) -> tuple[TokenDataset, int]:
        dataset, sample = mix.locate_sample(position - self._start_position, self._shares)
        return self._datasets[dataset], self._samples_consumed[dataset] + sample
