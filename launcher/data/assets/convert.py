"""Convert input files to token files in parallel. Files that an interrupted command finished are reused."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, as_completed
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from launcher.common.errors import KitError
from launcher.common.system import Echo
from launcher.data.assets import sources
from launcher.data.assets.formats import file_types
from launcher.data.assets.formats.documents import DEFAULT_READ_OPTIONS, ReadOptions
from launcher.data.assets.publish import (
    MAX_LISTED_FILES,
    STAGING_DIR,
    ChangeGuard,
    changed_names,
    copy_tokenizer,
    publish_token_files,
    remove_token_file,
)
from launcher.data.assets.sources import SourceRecord
from launcher.data.assets.text_folder import document_reader
from launcher.data.assets.token_writer import DocumentEncoder, TokenFileWriter
from launcher.data.assets.workers import worker_pool
from launcher.data.tokens import find_tokenizer, map_in_threads

#: Limit on worker processes. The workers already use all cores, so more would only consume more memory.
MAX_WORKERS = 16


@dataclass(frozen=True, slots=True)
class TextInput:
    """An input file or folder to tokenize: a function that fetches it, and the record of its origin."""

    fetch: Callable[[], Path]
    """Returns the input's local path, downloading it if necessary. Called in a worker process."""
    source: SourceRecord


def build_token_files(
    folder: Path,
    texts: Mapping[str, TextInput],
    tokenizer: Path,
    reading: ReadOptions,
    echo: Echo,
    *,
    guard: ChangeGuard,
    remove_others: bool = False,
) -> None:
    """Tokenize the inputs that are not up to date, then move their token files into ``folder`` with the tokenizer.

    Each nonempty input becomes NAME.bin and NAME.idx. ``remove_others`` deletes the token files of all other inputs. If
    an input is unusable, KitError is raised and no token file is moved. The tokenizer is copied before tokenizing.
    """
    tokenizer = find_tokenizer(tokenizer)
    encoder = DocumentEncoder(tokenizer, parse_special_tokens=reading.parse_special_tokens, end_token=reading.end_token)
    how: dict[str, Any] = {
        "field": [reading.field, *reading.extra_fields] if reading.extra_fields else reading.field,
        "encoding": reading.encoding,
        "special": reading.parse_special_tokens,
        "begin": encoder.bos_ids,
        "end": encoder.eos_ids,
    }
    if reading.separator:
        how["separator"] = reading.separator
    if reading.unescape:
        how["unescape"] = True
    staging = folder / STAGING_DIR
    staging.mkdir(exist_ok=True)
    copy_tokenizer(tokenizer, folder)

    pending = reuse_up_to_date(staging, folder, texts, how, has_default_options=reading == DEFAULT_READ_OPTIONS)
    changed = changed_names(folder, texts, pending, remove_others=remove_others)
    guard(folder, changed)
    if pending:
        convert_all(staging, pending, tokenizer, reading, how, echo)
        guard(folder, changed)  # A run may have started in the meantime.
    publish_token_files(folder, texts, pending, echo, remove_others=remove_others)


def reuse_up_to_date(
    staging: Path, folder: Path, inputs: Mapping[str, TextInput], how: Mapping[str, Any], *, has_default_options: bool
) -> dict[str, TextInput]:
    """Return the inputs that still need to be tokenized, and delete their outdated files in ``staging``.

    The source record of an up-to-date input is updated if the input has moved.

    An input needs conversion if it has no up-to-date token file, either staged or published. For ``how`` and
    ``has_default_options``, see `launcher.data.assets.sources.is_up_to_date`.
    """
    pending = {}
    for name, text_input in inputs.items():
        unpublished = staging / f"{name}.idx"
        candidates = (unpublished, folder / f"{name}.idx")
        current = next(
            (
                index
                for index in candidates
                if sources.is_up_to_date(index, text_input.source, how, has_default_options=has_default_options)
            ),
            None,
        )
        if current is None:
            pending[name] = text_input
        else:
            sources.update_location(current, text_input.source)
        if current != unpublished:
            remove_token_file(unpublished)  # Any staged file is out of date.
    return pending


def convert_all(
    staging: Path,
    inputs: Mapping[str, TextInput],
    tokenizer: Path,
    reading: ReadOptions,
    how: Mapping[str, Any],
    echo: Echo,
) -> None:
    """Tokenize the inputs into ``staging`` in worker processes, printing progress, then raise if any was unusable.

    A local file that is unreadable or in an unsupported format is rejected before any conversion starts. Folders and
    remote inputs are not checked in advance.
    """
    # Check the format of every local file first, so that a bad one is not discovered after hours of work.
    files = [Path(text_input.source.file) for text_input in inputs.values() if text_input.source.size >= 0]
    raise_file_errors([error for error in map_in_threads(file_error, files) if error], len(files))

    processes = min(MAX_WORKERS, len(os.sched_getaffinity(0)), len(inputs))
    echo(f"files or directories to convert: {len(inputs)}, {processes} at a time")
    errors = []
    with worker_pool(processes) as pool:
        running: dict[Future[tuple[int, list[str]] | KitError], str] = {}
        for name, text_input in inputs.items():
            source = replace(text_input.source, how=how)
            running[pool.submit(convert_file, staging, name, text_input.fetch, tokenizer, reading, source)] = name

        for number, future in enumerate(as_completed(running), 1):
            name = running[future]
            result = future.result()
            if isinstance(result, KitError):
                errors.append(result)
                echo(f"{number} of {len(inputs)}: {inputs[name].source.file} cannot be used")
                continue

            tokens, warnings = result
            echo(f"{number} of {len(inputs)}: {name}, {tokens:,} tokens")
            for warning in warnings:
                echo(warning)
    raise_file_errors(errors, len(inputs))


def file_error(path: Path) -> KitError | None:
    """Return a KitError if a file is unreadable or in an unsupported format, or None otherwise.

    Only the start of the file is checked. A folder always gives None.
    """
    try:
        if not path.is_dir():
            file_types.check_supported(path)
    except KitError as error:
        return error
    return None


def raise_file_errors(errors: Sequence[KitError], total: int) -> None:
    """Raise one error that reports all of ``errors``, or do nothing if there are none.

    A single error is raised unchanged. Several errors are summarized in an error of the same type as the first.
    ``total`` counts all input files.
    """
    if len(errors) == 1:
        raise errors[0]
    if errors:
        raise type(errors[0])(
            f"{len(errors):,} of {total:,} files cannot be used. Fix or omit them and run the command again; finished "
            f"files are kept. First errors: {'; '.join(map(str, errors[:MAX_LISTED_FILES]))}"
        )


#: Cached because loading a tokenizer takes about a second, and a worker may convert many small files.
load_encoder = functools.lru_cache(maxsize=1)(DocumentEncoder)


def convert_file(
    staging: Path, name: str, fetch: Callable[[], Path], tokenizer: Path, reading: ReadOptions, source: SourceRecord
) -> tuple[int, list[str]] | KitError:
    """Tokenize one input into ``staging``, and return ``(token count, warnings)``, or a KitError if it is unusable.

    A downloaded input, meaning one inside ``staging``, is deleted afterward, even on failure. An empty input produces
    no index. Errors that would also affect other inputs, such as a network failure or a full disk, are raised as
    KitError or OSError instead of being returned.
    """
    path = fetch()
    try:
        encoder = load_encoder(
            tokenizer, parse_special_tokens=reading.parse_special_tokens, end_token=reading.end_token
        )
        reader = document_reader(path, reading, encoder.special_tokens)
        writer = TokenFileWriter(staging / name, encoder)
        try:
            tokens = writer.write(reader.chunks())
        except KitError as error:
            return error
        if tokens:
            sources.save_record(staging / f"{name}.idx", replace(source, largest=writer.max_token_id))
            writer.close()
        return tokens, list(reader.warnings())
    finally:
        if staging.resolve() in path.parents:  # A downloaded file. huggingface_hub returns resolved paths.
            path.unlink()
