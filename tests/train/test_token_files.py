"""Token files, as the ranks find them, and as torchtitan would write them."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from launcher.data.assets import debug
from launcher.data.assets.token_writer import DocumentEncoder, TokenFileWriter
from launcher.data.samples import TokenDataset
from tests.support.data_files import write_tokens
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def first_sample(folder: str, rank: int) -> object:
    """What a rank reads, or why it cannot. Only the first rank may look for the files."""
    from launcher.train import micro_batches

    if rank != 0:
        vars(micro_batches)["token_files"] = None
    try:
        return TokenDataset(folder, 4, None, micro_batches.find_token_files).batch(0, 1).tolist()
    except ValueError as error:
        return str(error)


@pytest.mark.usefixtures("cpu")
def test_one_rank_looks_for_the_files_and_tells_the_others(tmp_path: Path) -> None:
    write_tokens(tmp_path / "a", range(10))
    assert run_on_ranks(2, partial(first_sample, str(tmp_path))) == [[[0, 1, 2, 3, 4]]] * 2

    first, second = run_on_ranks(2, partial(first_sample, str(tmp_path / "gone")))
    assert first == second
    assert "no token files" in first


def test_documents_have_the_tokens_that_torchtitan_gives_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where the tokenizer adds the first token by itself, as that of Llama 3.1 does."""
    monkeypatch.setattr(debug, "CORPUS_CHARS", debug.CORPUS_CHARS // 10)
    from tokenizers import Tokenizer, processors

    from launcher.train.trainer import prepare_device

    prepare_device("cpu")
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    place = debug.build_debug_corpus(tmp_path) / "tokenizer"

    def compare() -> None:
        texts = ["import os\n", "", "naïve <|end|> text"]
        file = TokenFileWriter(tmp_path / "x", DocumentEncoder(place, parse_special_tokens=True))
        count = file.write((text, True) for text in texts)
        file.close()
        ours = TokenDataset(str(tmp_path / "x"), count - 1, None).batch(0, 1)[0].tolist()
        theirs = HuggingFaceTokenizer(str(place))
        encoded = [theirs.encode(text, add_bos=True, add_eos=True) for text in texts]
        assert ours == [token for one in encoded for token in one]

    compare()
    tokenizer = Tokenizer.from_file(str(place / "tokenizer.json"))
    tokenizer.post_processor = processors.TemplateProcessing(single="<|begin|> $A", special_tokens=[("<|begin|>", 0)])
    tokenizer.save(str(place / "tokenizer.json"))
    compare()
