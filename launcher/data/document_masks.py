"""Check whether the end token at which attention masks split a sample really delimits the documents."""

from __future__ import annotations

from collections.abc import Iterator

from launcher.config.config_type import JobConfig
from launcher.data import mix
from launcher.data.document_index import load_indexes, sample_evenly

#: Number of documents that are sampled from each dataset, and how many tokens are read from the end of each.
SAMPLED_DOCUMENTS = 64
SAMPLED_TOKENS = 1 << 16


def document_mask_warnings(config: JobConfig) -> Iterator[str]:
    """Yield a warning for each dataset whose documents the mask would join or split."""
    training = config.training
    try:
        parts = mix.parse_mix(training.dataset, training.dataset_path)
        if config.validation.enable:
            parts += mix.parse_validation_sets(config.validation.dataset, config.validation.dataset_path)
        samples = {part.path: _sample_documents(part.path) for part in parts}
    except (OSError, ValueError):  # The data checks report an unusable dataset.
        return

    _, end = mix.boundary_token_ids(training.dataset, training.dataset_path) or (None, None)
    for path, documents in samples.items():
        if end is None and documents:
            end = documents[0][-1]
        prefix = f"warning: the attention mask ends a document at token {end}, but"
        sampled = f"of {len(documents)} sampled documents in {path}"
        if joined := sum(tokens[-1] != end for tokens in documents):
            yield (
                f"{prefix} {joined} {sampled} end with another token, so the next document attends to them. Import "
                "all datasets with the same --end-token"
            )
        if split := sum(end in tokens[1:-1] for tokens in documents):
            yield (
                f"{prefix} {split} {sampled} also contain it, so their later parts cannot attend to the earlier ones. "
                "Import the data with an --end-token that the text does not contain"
            )


def _sample_documents(path: str) -> list[list[int]]:
    """Return the last tokens of evenly spaced documents, omitting empty ones."""
    documents = []
    for index, number in sample_evenly(load_indexes(path), SAMPLED_DOCUMENTS):
        length = int(index.read_lengths(number, 1)[0])
        if count := min(length, SAMPLED_TOKENS):
            documents.append(index.read_tokens(index.token_offset(number) + length - count, count).tolist())
    return documents
