"""Run torchtitan's own program on one CPU rank, with the samples that the built-in trainer reads from token files.

torchtitan's loader neither shuffles nor cuts samples at the same positions, which would confound a comparison of the
two trainers. Only the loader's dataset is replaced.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

import torch
from torch.utils.data import IterableDataset

from benchmarks import titan_on_cpu
from launcher.data.samples import TokenDataset

Sample = tuple[dict[str, torch.Tensor], torch.Tensor]


class Samples(IterableDataset[Sample]):
    """Some samples of a `TokenDataset` in torchtitan's format. Each iteration starts at the first of them."""

    def __init__(self, tokens: TokenDataset, numbers: Sequence[int]) -> None:
        self._tokens = tokens
        self._numbers = numbers

    def __iter__(self) -> Iterator[Sample]:
        for number in self._numbers:
            row = torch.from_numpy(self._tokens.batch(number, 1)[0])
            yield {"input": row[:-1]}, row[1:]


if __name__ == "__main__":
    titan_on_cpu.hide_gpus()
    titan_on_cpu.stub_memory_monitor()

    from torchtitan.config import ConfigManager
    from torchtitan.hf_datasets import text_datasets
    from torchtitan.train import Trainer, main

    config = ConfigManager().parse_args()

    def open_dataset(dataset_path: str, seq_len: int, **_: object) -> Samples:
        if dataset_path == config.training.dataset_path:
            return Samples(TokenDataset(dataset_path, seq_len, config.debug.seed), range(sys.maxsize))
        # The built-in trainer validates on evenly spaced samples.
        tokens = TokenDataset(dataset_path, seq_len, None)
        count = config.validation.steps * config.validation.local_batch_size
        return Samples(tokens, [index * len(tokens) // count for index in range(count)])

    text_datasets.HuggingFaceTextDataset = open_dataset
    main(Trainer)
