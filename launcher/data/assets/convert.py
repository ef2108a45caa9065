"""Texts become token files, several at the same time. What an interrupted command has made is kept."""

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
from launcher.data.assets import file_types, sources
from launcher.data.assets.documents import DEFAULT_READ_OPTIONS, ReadOptions
from launcher.data.assets.publish import (
    MAX_LISTED_FILES,
    STAGING_DIR,
    copy_tokenizer,
    publish_token_files,
    remove_token_file,
)
from launcher.data.assets.sources import SourceRecord
from launcher.data.assets.text_folder import document_reader
from launcher.data.assets.token_writer import DocumentEncoder, TokenFileWriter
from launcher.data.assets.workers import worker_pool
from launcher.data.tokens import find_tokenizer, map_in_threads

#: Most processes. They share the cores; more processes would only need more memory.
MAX_WORKERS = 16


@dataclass(frozen=True, slots=True)
class TextInput:
    """A text that is to become a token file."""

    fetch: Callable[[], Path]
    """Returns the file. It is called in another process."""
    source: SourceRecord


def build_token_files(
    folder: Path,
    texts: Mapping[str, TextInput],
    tokenizer: Path,
    reading: ReadOptions,
    echo: Echo,
    *,
    remove_others: bool = False,
) -> None:
    """Make NAME.bin and NAME.idx of each text, unless they are there. They appear in ``folder`` when all are done."""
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
    work = folder / STAGING_DIR
    work.mkdir(exist_ok=True)
    copy_tokenizer(tokenizer, folder)

    if todo := reuse_up_to_date(work, folder, texts, how, has_default_options=reading == DEFAULT_READ_OPTIONS):
        convert_all(work, todo, tokenizer, reading, how, echo)
    publish_token_files(folder, texts, todo, echo, remove_others=remove_others)


def reuse_up_to_date(
    work: Path, folder: Path, texts: Mapping[str, TextInput], how: Mapping[str, Any], *, has_default_options: bool
) -> dict[str, TextInput]:
    """Keep the token files that are up to date, published or not; returns the texts that need new ones.

    Other arguments: as of `launcher.data.assets.sources.is_up_to_date`.
    """
    todo = {}
    for name, text in texts.items():
        unpublished = work / f"{name}.idx"
        places = (unpublished, folder / f"{name}.idx")
        made = next(
            (
                index
                for index in places
                if sources.is_up_to_date(index, text.source, how, has_default_options=has_default_options)
            ),
            None,
        )
        if made is None:
            todo[name] = text
        else:
            sources.update_location(made, text.source)
        if made != unpublished:
            remove_token_file(unpublished)  # it is of an older text
    return todo


def convert_all(
    work: Path,
    texts: Mapping[str, TextInput],
    tokenizer: Path,
    reading: ReadOptions,
    how: Mapping[str, Any],
    echo: Echo,
) -> None:
    """Convert the texts, several at the same time. A bad one does not keep the others from being converted."""
    # Before hours of work: is the last of them a text, too?
    files = [Path(text.source.file) for text in texts.values() if text.source.size >= 0]
    raise_file_errors([error for error in map_in_threads(file_error, files) if error], len(files))

    processes = min(MAX_WORKERS, len(os.sched_getaffinity(0)), len(texts))
    echo(f"{len(texts)} files to convert, {processes} at a time")
    bad = []
    with worker_pool(processes) as pool:
        running: dict[Future[tuple[int, list[str]] | KitError], str] = {}
        for name, text in texts.items():
            source = replace(text.source, how=how)
            running[pool.submit(convert_file, work, name, text.fetch, tokenizer, reading, source)] = name

        for number, future in enumerate(as_completed(running), 1):
            name = running[future]
            result = future.result()
            if isinstance(result, KitError):
                bad.append(result)
                echo(f"{number} of {len(texts)}: {texts[name].source.file} cannot be used")
                continue

            tokens, notes = result
            echo(f"{number} of {len(texts)}: {name}, {tokens:,} tokens")
            for note in notes:
                echo(note)
    raise_file_errors(bad, len(texts))


def file_error(path: Path) -> KitError | None:
    """Why a file holds no texts; None if it may."""
    try:
        if not path.is_dir():
            file_types.check_supported(path)
    except KitError as error:
        return error
    return None


def raise_file_errors(errors: Sequence[KitError], total: int) -> None:
    """Raise one error for all files that cannot be used, if there are such: ``errors`` has one for each of them.
    ``total`` is the number of all files."""
    if len(errors) == 1:
        raise errors[0]
    if errors:
        raise type(errors[0])(
            f"{len(errors):,} of {total:,} files cannot be used. Fix them or leave them out, and run the command "
            f"again: what is finished is kept. The first: {'; '.join(map(str, errors[:MAX_LISTED_FILES]))}"
        )


#: To read a tokenizer takes a second, and there may be many small texts.
load_encoder = functools.lru_cache(maxsize=1)(DocumentEncoder)


def convert_file(
    work: Path, name: str, get: Callable[[], Path], tokenizer: Path, reading: ReadOptions, source: SourceRecord
) -> tuple[int, list[str]] | KitError:
    """Make the token file of one text, unless it is empty. Returns the number of tokens, and what was odd in the text;
    or why the text cannot be used. Raises KitError or OSError if the next texts would fail, too: there is no
    connection, or the disk is full."""
    path = get()
    try:
        encoder = load_encoder(tokenizer, special=reading.parse_special_tokens, end=reading.end_token)
        texts = document_reader(path, reading, encoder.special_tokens)
        file = TokenFileWriter(work / name, encoder)
        try:
            tokens = file.write(texts.chunks())
        except KitError as error:
            return error
        if tokens:
            sources.save_record(work / f"{name}.idx", replace(source, largest=file.max_token_id))
            file.close()
        return tokens, list(texts.warnings())
    finally:
        if work.resolve() in path.parents:  # it was downloaded: the library resolves its folder
            path.unlink()
