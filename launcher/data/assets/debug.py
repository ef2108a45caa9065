"""The debug corpus: a small text with a small tokenizer, for tests, the demo and benchmarks.

It is the source code of Python's standard library, so nothing is downloaded.
"""

from __future__ import annotations

import hashlib
import sysconfig
from pathlib import Path

from launcher.data.assets import tokenizer_training
from launcher.data.assets.publish import copy_tokenizer
from launcher.data.assets.token_writer import DocumentEncoder, TokenFileWriter

#: Size of its vocabulary: that of torchtitan's ``debugmodel``.
VOCAB_SIZE = 2048
#: Its characters.
CORPUS_CHARS = 4_000_000
#: Characters of each document.
DOCUMENT_CHARS = 4_000
#: How many documents are for validation.
VALIDATION_DOCUMENTS = 50


def build_debug_corpus(outputs: Path) -> Path:
    """Make the corpus and its tokenizer, unless they are there; returns their folder."""
    place = outputs / "assets" / "debug"
    validation = outputs / "assets" / "debug_validation"
    if (validation / "python.idx").exists():  # the last file that is made
        return place

    corpus = stdlib_documents()
    tokenizer_training.train_tokenizer(corpus, VOCAB_SIZE, place / "tokenizer")
    encoder = DocumentEncoder(place / "tokenizer")
    validation.mkdir(parents=True, exist_ok=True)
    copy_tokenizer(place / "tokenizer", validation)

    for folder, texts in ((place, corpus[VALIDATION_DOCUMENTS:]), (validation, corpus[:VALIDATION_DOCUMENTS])):
        file = TokenFileWriter(folder / "python", encoder)
        file.write((text, True) for text in texts)
        file.close()
    return place


def stdlib_documents() -> list[str]:
    """The first characters of Python's standard library, cut into documents."""
    library = Path(sysconfig.get_path("stdlib"))
    whole = ""
    for path in [*sorted(library.glob("*.py")), *sorted(library.glob("*/*.py"))]:
        if not {"site-packages", "test"} & set(path.parts) and len(whole) < CORPUS_CHARS:
            whole += path.read_text(encoding="utf-8", errors="ignore")

    documents = [whole[start : start + DOCUMENT_CHARS] for start in range(0, len(whole), DOCUMENT_CHARS)]
    # A fixed shuffle, so that the validation documents are not all of one module.
    return sorted(documents, key=lambda text: hashlib.sha256(text.encode()).digest())
