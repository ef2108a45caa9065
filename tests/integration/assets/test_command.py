"""Tests of `launcher assets`: downloads, text imports, resuming after a kill, and error messages."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx2
import psutil
import pytest
from huggingface_hub import constants, errors, hf_api
from huggingface_hub.utils import hf_raise_for_status
from tokenizers import Tokenizer

from launcher.assets import command, convert, debug, input_check, publish, text_folder
from launcher.assets.formats.documents import ReadOptions
from launcher.assets.hub import parse_model_name, translate_hub_errors
from launcher.checkpoints.hf_model import ORIGIN_FILE, weights_path_hint
from launcher.common.errors import KitError, UsageError
from launcher.data.samples import TokenDataset
from launcher.data.tokens import INCOMPLETE_MARKER, boundary_tokens
from tests.support import resumes
from tests.support.dataset_imports import import_c4, import_text
from tests.support.fake_hub import FakeHub, serving
from tests.support.privileges import (
    skip_for_lack_of,
)
from tests.support.waiting import eventually

C4 = "datasets/allenai/c4/resolve/main/en"


def read_documents(name: Path) -> list[list[int]]:
    """Read a token file by Megatron-LM's specification, without using the launcher's code."""
    index = Path(f"{name}.idx").read_bytes()
    tokens = Path(f"{name}.bin").read_bytes()
    assert index[:17] == b"MMIDIDX\0\0" + struct.pack("<Q", 1)
    kind = {8: "H", 4: "i"}[index[17]]
    count, bounds = struct.unpack_from("<QQ", index, 18)
    lengths = struct.unpack_from(f"<{count}i", index, 34)
    starts = struct.unpack_from(f"<{count}q", index, 34 + 4 * count)
    assert struct.unpack(f"<{bounds}q", index[34 + 12 * count :]) == tuple(range(count + 1))
    assert len(tokens) == starts[-1] + lengths[-1] * struct.calcsize(kind)

    return [
        list(struct.unpack_from(f"<{length}{kind}", tokens, start))
        for start, length in zip(starts, lengths, strict=True)
    ]


@pytest.fixture(scope="module")
def debug_corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a smaller debug corpus, with its tokenizer."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(debug, "CORPUS_CHARS", debug.CORPUS_CHARS // 5)
        return debug.build_debug_corpus(tmp_path_factory.mktemp("built"))


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeHub]:
    """A hub with three shards of c4."""
    files = {
        f"{C4}/c4-train.{number:05d}-of-01024.json.gz": gzip.compress(
            json.dumps({"text": f"shard {number}", "url": "https://a.invalid"}).encode() + b"\n"
        )
        for number in range(3)
    }
    with serving(files) as hub:
        address = f"http://127.0.0.1:{hub.server_address[1]}"
        monkeypatch.setenv("HF_ENDPOINT", address)
        # The library reads the variable once.
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, address)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(hf_api.api, "endpoint", address)
        yield hub


def test_debug_corpus_has_tokenizer_and_tokenized_python_source_for_training_and_validation(debug_corpus: Path) -> None:
    tokenizer = Tokenizer.from_file(str(debug_corpus / "tokenizer" / "tokenizer.json"))
    assert tokenizer.get_vocab_size() == 2048
    for folder, minimum in ((debug_corpus, 140), (debug_corpus.with_name("debug_validation"), 50)):
        docs = read_documents(folder / "python")
        assert len(docs) >= minimum
        assert all((ids[0], ids[-1]) == (0, 1) for ids in docs), "<|begin|> and <|end|>"
        assert "import " in "".join(tokenizer.decode(ids) for ids in docs)


@pytest.mark.release
def test_killed_c4_import_exposes_no_partial_dataset_and_rerun_skips_finished_shards(
    tmp_path: Path, debug_corpus: Path, hub: FakeHub
) -> None:
    """Meanwhile, training sees neither a partial dataset nor partial token files."""
    c4 = tmp_path / "outputs" / "assets" / "c4"

    def launch() -> subprocess.Popen[str]:
        flags = ["--dataset=c4", "--shards=3", f"--tokenizer={debug_corpus / 'tokenizer'}"]
        return subprocess.Popen(
            [sys.executable, "-m", "launcher", "assets", *flags],
            cwd=tmp_path, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip

    hub.hold = "2-of-01024.json.gz"
    process = launch()
    eventually(lambda: len(list(c4.glob(".unfinished/*.idx"))) >= 2, 90, "two shards are tokenized", 0.05)

    children = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=10)
    assert psutil.wait_procs(children, timeout=10)[1] == [], "the workers should exit with their parent"
    assert list(c4.glob("*.idx")) == []

    hub.hold = ""
    process = launch()
    stdout, stderr = process.communicate(timeout=90)
    assert process.returncode == 0, stderr
    assert "1 of 1: c4-train.00002-of-01024, " in stdout
    assert [hub.served[f"c4-train.0000{n}-of-01024.json.gz"] for n in (0, 1)] == [1, 1]

    tokenizer = Tokenizer.from_file(str(debug_corpus / "tokenizer" / "tokenizer.json"))
    for number in range(3):
        (ids,) = read_documents(c4 / f"c4-train.{number:05d}-of-01024")
        assert tokenizer.decode(ids) == f"shard {number}"
    assert not (c4 / ".unfinished").exists(), "the downloaded text should be deleted"


def test_stopped_run_continues_with_more_c4_shards_under_a_new_name(
    tmp_path: Path, debug_corpus: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These are the steps of docs/guides/data.md."""
    resumes.set_up(tmp_path, monkeypatch)
    shutil.copytree(debug_corpus / "tokenizer", "tokenizer", dirs_exist_ok=True)

    def download(*flags: str) -> subprocess.CompletedProcess[str]:
        argv = [sys.executable, "-m", "launcher", "assets", "--dataset=c4", "--tokenizer=tokenizer", *flags]
        return subprocess.run(argv, capture_output=True, text=True, timeout=90, check=False)

    assert download("--shards=1").returncode == 0
    stopped = resumes.submit("--training.dataset=c4", "--training.seq_len=1")
    stopped.save(11)
    stopped.run.cancel_marker.touch()
    expected = stopped.samples(12, 13)

    rejected = download("--shards=3")
    assert rejected.returncode == 2
    assert stopped.name in rejected.stderr
    assert download("--first-shard=1", "--shards=2", "--name=c4-more").returncode == 0
    shards = sorted(path.stem for path in Path("outputs/assets/c4-more").glob("*.idx"))
    assert shards == ["c4-train.00001-of-01024", "c4-train.00002-of-01024"]

    more = TokenDataset("outputs/assets/c4-more", 1, 0).batch(0, 8).tolist()
    assert resumes.submit(resume=stopped.name).samples(12, 13) == expected
    assert resumes.submit("--training.dataset=c4-more", resume=stopped.name).samples(12, 13) == more
    mixed = resumes.submit("--training.dataset=c4=1,c4-more=1", resume=stopped.name)
    assert sorted(mixed.samples(12, 15)) == sorted(expected + more)


def add_model(hub: FakeHub, model: str, names: Iterable[str], content: str = "") -> None:
    """Add a model with these files to the hub. Each file contains its own name, followed by ``content``."""
    hub.add_model(model, {name: f"{name}{content}".encode() for name in names})


@pytest.mark.parametrize("weights", [False, True])
def test_model_download_fetches_weights_only_on_request_and_skips_duplicate_formats(
    tmp_path: Path, hub: FakeHub, weights: bool
) -> None:
    tokenizer_files = {"tokenizer.json", "chat_template.jinja", "tokenizer.model", "added_tokens.json"}
    weight_files = {"config.json", "model.safetensors.index.json", "model-1.safetensors"}
    names = [*tokenizer_files, *weight_files, "original/consolidated.00.pth", "README.md"]
    names += ["original/model.safetensors", "consolidated.safetensors"]
    add_model(hub, "a/Llama-9", names)

    command = [sys.executable, "-m", "launcher", "assets", "--model=a/Llama-9", *["--weights"] * weights]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout == "done: outputs/assets/Llama-9\n", result.stderr

    folder = tmp_path / "outputs" / "assets" / "Llama-9"
    downloaded = {path.name for path in folder.iterdir()} - {".cache", ORIGIN_FILE}
    assert downloaded == (tokenizer_files | weight_files if weights else tokenizer_files)


SINGLE_FILE = ["config.json", "tokenizer.json", "model.safetensors"]
SHARDED = ["config.json", "tokenizer.json", "model-1.safetensors", "model.safetensors.index.json"]


@pytest.mark.parametrize("is_legacy", [False, True])
@pytest.mark.parametrize("names", [SINGLE_FILE, SHARDED])
def test_downloaded_models_with_same_name_get_separate_folders(
    tmp_path: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch, names: list[str], is_legacy: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    outputs = Path("outputs")
    add_model(hub, "alice/Llama", SINGLE_FILE, " alice")
    add_model(hub, "bob/Llama", names, " bob")
    alice = command.download_model_assets(outputs, "alice/Llama", weights=True)
    if is_legacy:
        (alice / ORIGIN_FILE).unlink()

    for _ in range(2):
        bob = command.download_model_assets(outputs, "bob/Llama", weights=True)
        assert command.download_model_assets(outputs, "alice/Llama", weights=True) == alice
    assert (alice.name, bob.name) == ("Llama", "bob--Llama")
    for folder, owner, expected in (alice, "alice", SINGLE_FILE), (bob, "bob", names):
        assert {file.name: file.read_text() for file in folder.glob("[!.]*")} == {
            name: f"{name} {owner}" for name in expected
        }
        assert weights_path_hint(f"{owner}/Llama").endswith(f"--from {folder}")
    assert hub.served["tokenizer.json"] == 2, "existing files are not downloaded again"


def test_failed_model_download_leaves_folder_name_free_for_another_model(tmp_path: Path, hub: FakeHub) -> None:
    add_model(hub, "gated/Llama", ["tokenizer.json"])
    del hub.files[f"gated/Llama/resolve/{'0' * 40}/tokenizer.json"]
    with pytest.raises(UsageError):
        command.download_model_assets(tmp_path, "gated/Llama", weights=False)
    add_model(hub, "mirror/Llama", ["tokenizer.json"])
    assert command.download_model_assets(tmp_path, "mirror/Llama", weights=False).name == "Llama"


def test_model_download_rejects_folder_with_weight_file_that_new_revision_lacks(tmp_path: Path, hub: FakeHub) -> None:
    add_model(hub, "alice/Llama", SINGLE_FILE)
    command.download_model_assets(tmp_path, "alice/Llama", weights=True)
    add_model(hub, "alice/Llama", SHARDED)
    with pytest.raises(UsageError, match=r"contains model\.safetensors, which is not part of alice/Llama"):
        command.download_model_assets(tmp_path, "alice/Llama", weights=True)


def test_offline_model_download_reuses_existing_files_and_fails_if_weights_are_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("launcher.assets.hub.list_repo_files", lambda model: None)
    folder = tmp_path / "assets" / "Llama"
    folder.mkdir(parents=True)
    (folder / "tokenizer.json").touch()
    assert command.download_model_assets(tmp_path, "alice/Llama", weights=False) == folder
    assert "unknown whether" in capsys.readouterr().err
    with pytest.raises(KitError, match="files are missing"):
        command.download_model_assets(tmp_path, "alice/Llama", weights=True)


@pytest.mark.parametrize(
    "url",
    [
        "a/Llama-9",
        "https://huggingface.co/a/Llama-9",
        "huggingface.co/a/Llama-9/",
        "https://hf.co/a/Llama-9/tree/main",
        "https://huggingface.co/a/Llama-9/blob/main/config.json?download=true",
    ],
)
def test_parse_model_name_accepts_hub_urls(url: str) -> None:
    assert parse_model_name(url) == "a/Llama-9"


def test_parse_model_name_rejects_dataset_and_branch_urls() -> None:
    with pytest.raises(UsageError, match="a dataset; download it with `hf download`"):
        parse_model_name("https://huggingface.co/datasets/allenai/c4")
    with pytest.raises(UsageError, match="specifies a branch, but only main"):
        parse_model_name("https://huggingface.co/a/Llama-9/tree/v2")
    assert parse_model_name("https://huggingface.co/gpt2") == "gpt2"


def test_model_download_rejects_missing_or_unsupported_model_before_fetching_weights(
    tmp_path: Path, hub: FakeHub
) -> None:
    def error_message(model: str, *, weights: bool = False) -> str:
        with pytest.raises(UsageError) as caught:
            command.download_model_assets(tmp_path, model, weights=weights)
        return str(caught.value)

    folder = tmp_path / "assets" / "Lama-9"
    folder.mkdir(parents=True)
    (folder / "tokenizer.json").touch()  # of another model
    assert "a/Lama-9 does not exist on Hugging Face" in error_message("a/Lama-9")
    assert "a b/Llama-9 is not a valid Hugging Face name" in error_message("a b/Llama-9")

    add_model(hub, "a/old", ["config.json", "tokenizer.model"])
    assert "a/old has no tokenizer.json: it only has tokenizer.model" in error_message("a/old")
    add_model(hub, "a/torch", ["config.json", "tokenizer.json", "pytorch_model.bin"])
    assert "no safetensors weights; choose" in error_message("a/torch", weights=True)
    add_model(hub, "a/small", ["config.json", "small-Q4.gguf"])
    assert "a/small has only GGUF weights, which are not supported; use the model" in error_message(
        "a/small", weights=True
    )
    assert set(hub.served) == {"main"}, "no file should be downloaded before the check"

    add_model(hub, "a/gpt", ["config.json", "tokenizer.json", "model.safetensors"])
    hub.files[f"a/gpt/resolve/{'0' * 40}/config.json"] = b'{"model_type": "gpt2"}'
    assert "cannot train from a/gpt: the model type is gpt2, but only Llama" in error_message("a/gpt", weights=True)
    assert not hub.served["model.safetensors"]

    with pytest.raises(UsageError, match=r"choose c4 or .* `hf download a/web .* assets --text web --name web`"):
        import_c4(tmp_path, "https://huggingface.co/datasets/a/web", folder)


@pytest.mark.timeout(600)  # the network may be slow
@pytest.mark.usefixtures("internet")
def test_real_gpt2_tokenizer_encodes_text_with_eos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """GPT-2's tokenizer config does not name an EOS token."""
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)
    try:
        model = command.download_model_assets(tmp_path, "https://huggingface.co/openai-community/gpt2", weights=False)
    except KitError as error:
        skip_for_lack_of(f"access to the Hugging Face hub: {type(error).__name__}")

    text = tmp_path / "a.txt"
    text.write_text("The river runs.")
    folder = import_text(tmp_path, "mine", [text], model, print)
    assert read_documents(folder / "a") == [[464, 7850, 4539, 13, 50256]]
    assert boundary_tokens(str(folder)) == ([], [50256])


def test_corrupt_c4_shard_fails_import_and_is_deleted_so_rerun_succeeds(
    tmp_path: Path, debug_corpus: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outputs = Path("outputs")  # Relative, as on the command line.
    name = f"{C4}/c4-train.00000-of-01024.json.gz"
    intact = hub.files[name]
    hub.files[name] = intact[:-9]
    with pytest.raises(KitError, match=r"00000-of-01024\.json\.gz is corrupt"):
        import_c4(outputs, "c4", debug_corpus / "tokenizer")
    assert list(outputs.rglob("*.gz")) == []

    hub.files[name] = intact
    folder = import_c4(outputs, "c4", debug_corpus / "tokenizer")
    assert len(read_documents(folder / "c4-train.00000-of-01024")) == 1


def test_c4_import_appends_the_requested_end_token(tmp_path, debug_corpus, hub):
    tokenizer = debug_corpus / "tokenizer"
    end = Tokenizer.from_file(str(tokenizer / "tokenizer.json")).token_to_id("a")
    folder = import_c4(tmp_path, "c4", tokenizer, reading=ReadOptions(end_token="a", field="other"))
    (document,) = read_documents(folder / "c4-train.00000-of-01024")
    assert document[-1] == end


def test_download_together_with_own_files_is_rejected(tmp_path, hub):
    argv = [sys.executable, "-m", "launcher", "assets", "--dataset=c4", "--text", "a.txt", "--name=mine"]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=90, check=False)
    assert result.returncode == 2
    assert "--dataset and --text" in result.stderr
    assert not (tmp_path / "outputs").exists()


@pytest.fixture
def import_texts(
    hostile_dir: Path, debug_corpus: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[..., dict[str, list[str]]]:
    """Provide a function that imports files like `launcher assets --text`, and returns each token file's documents."""
    decoder = Tokenizer.from_file(str(debug_corpus / "tokenizer" / "tokenizer.json"))
    # Starting processes would take a second for each import.
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)

    def run(
        *files: Path, tokenizer: Path = debug_corpus / "tokenizer", remove_others: bool = False, **options: Any
    ) -> dict[str, list[str]]:
        messages.clear()
        folder = import_text(
            hostile_dir, "mine", files, tokenizer, messages.append, ReadOptions(**options), remove_others=remove_others
        )
        assert not (folder / ".unfinished").exists()
        names = sorted(index.stem for index in folder.glob("*.idx"))
        return {
            name: [decoder.decode(ids, skip_special_tokens=False) for ids in read_documents(folder / name)]
            for name in names
        }

    return run


#: The messages of the latest import.
messages: list[str] = []


def document(text: str) -> str:
    return f"<|begin|>{text}<|end|>"


def test_text_import_skips_unchanged_files_and_removes_earlier_imports_only_with_replace(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    lines, plain = hostile_dir / "a [1].jsonl.gz", hostile_dir / "b.txt"
    lines.write_bytes(gzip.compress(b'{"text": "one"}\n\n{"text": null}\n{"text": "two"}\n'))
    plain.write_text("first line\nsecond line\n")
    both = {"a [1]": [document("one"), document("two")], "b": [document("first line\nsecond line\n")]}
    assert import_texts(lines, plain) == both
    assert sum("skipped 1 of 3 records" in line for line in messages) == 1
    assert import_texts(lines, plain) == both
    assert messages == [], "nothing should be converted again"

    assert import_texts(plain) == both
    assert "also contains data from earlier commands: a [1]. To remove it, add --replace" in messages[0]
    assert import_texts(plain, remove_others=True) == {"b": both["b"]}


def test_interrupted_text_import_marks_dataset_incomplete_until_rerun_finishes(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [hostile_dir / "a.txt", hostile_dir / "b.txt"]
    for text in texts:
        text.write_text("one")
    move = publish.move_token_file

    def interrupt_second(index: Path, folder: Path) -> None:
        if index.stem == "b":
            raise KeyboardInterrupt
        move(index, folder)

    monkeypatch.setattr(publish, "move_token_file", interrupt_second)
    with pytest.raises(KeyboardInterrupt):
        import_texts(*texts)
    marker = hostile_dir / "assets" / "mine" / INCOMPLETE_MARKER
    assert marker.exists()

    monkeypatch.setattr(publish, "move_token_file", move)
    assert import_texts(*texts) == {"a": [document("one")], "b": [document("one")]}
    assert not marker.exists()


def test_text_import_reconverts_changed_file_and_reuses_tokens_of_moved_file_with_replace(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.txt"
    text.write_text("one")
    import_texts(text)

    text.write_text("two")
    os.utime(text, (1, 1))
    assert import_texts(text) == {"a": [document("two")]}, (
        "a change should be detected despite an old modification time"
    )

    (hostile_dir / "new").mkdir()
    moved = text.rename(hostile_dir / "new" / "a.txt")
    with pytest.raises(UsageError, match="add --replace"):
        import_texts(moved)
    assert import_texts(moved, remove_others=True) == {"a": [document("two")]}
    assert messages == [], "a moved file should not be converted again"
    assert import_texts(moved) == {"a": [document("two")]}, "the new path should be recorded"


def test_text_import_reuses_version_1_token_files_until_source_changes(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    """Version 1 recorded only the path of the source text."""
    text = hostile_dir / "a.txt"
    text.write_text("one")
    import_texts(text)
    (hostile_dir / "assets" / "mine" / "a.source").write_text(str(text))
    assert import_texts(text) == {"a": [document("one")]}
    assert messages == []

    text.write_text("two")
    os.utime(text, (1, 1))
    assert import_texts(text) == {"a": [document("two")]}


def test_text_import_is_rejected_while_dataset_is_locked_and_keeps_both_files_with_same_name(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    first, second = hostile_dir / "p.txt", hostile_dir / "de" / "p.txt"
    second.parent.mkdir()
    first.write_text("one")
    second.write_text("zwei")

    import_texts(first)
    with (
        publish.dataset_lock(hostile_dir / "assets" / "mine"),
        pytest.raises(UsageError, match="wait for it to finish"),
    ):
        import_texts(second)
    assert import_texts(second) == {"p": [document("one")], "de-p": [document("zwei")]}, (
        "the rejected import should leave no trace"
    )


def test_text_import_parses_special_tokens_only_on_request(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.jsonl"
    text.write_text('{"text": "<|begin|>The tag <|end|>"}\n')
    tokens = hostile_dir / "assets" / "mine" / "a"
    import_texts(text)
    assert [each in read_documents(tokens)[0][1:-1] for each in (0, 1)] == [False, False], (
        "special tokens should be encoded as text"
    )

    import_texts(text, parse_special_tokens=True)
    assert read_documents(tokens)[0].count(0) == 1, "expected one BOS token"
    assert read_documents(tokens)[0].count(1) == 1


def test_text_import_reads_folder_recursively_and_skips_non_text_files(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = hostile_dir / "data"
    texts = {"en/1.txt": "one", "en/old/1.txt": "two", "README.md": "about", "map.png": "3", ".cache/4.txt": "four"}
    for name, text in texts.items():
        (shared / name).parent.mkdir(parents=True, exist_ok=True)
        (shared / name).write_text(text)
    (shared / "en" / "back").symlink_to(shared)
    assert import_texts(shared) == {"data": [document("one"), document("two")]}, (
        "small files should share one token file"
    )
    assert "reading 2 of 4 files. Skipped files that do not look like training text: README.md, map" in messages[0]

    (shared / "map.png").write_bytes(b"\x89PNG" + bytes(9999))
    (shared / "load.py").write_text("a")
    (shared / "en/2.txt").write_text("three")
    assert import_texts(shared) == {"data": [document("one"), document("three"), document("two")]}
    assert "to convert: 1," in messages[-2]
    (shared / "load.py").write_text("import this" * 99)
    assert len(import_texts(shared)["data"]) == 4, "a folder of mostly source code should include the code"
    before = len(messages)
    import_texts(shared)
    assert not any("to convert" in line for line in messages[before:]), "nothing has changed"

    monkeypatch.setattr(text_folder, "SMALL_FILE_BYTES", 1000)
    by_name = import_texts(shared, remove_others=True)
    assert {name: len(texts) for name, texts in by_name.items()} == {"data": 3, "load.py": 1}


def input_paths(*paths):
    return [each.path for each in text_folder.resolve_inputs(paths, print)]


def test_text_import_rejects_folder_with_broken_symlink(tmp_path: Path) -> None:
    """This happens after `git clone` of a dataset whose files are stored elsewhere."""
    (tmp_path / "a.txt").write_text("one")
    os.mkfifo(tmp_path / "pipe")
    assert input_paths(tmp_path) == [tmp_path], "a FIFO must not block the import"
    (tmp_path / "b.txt").symlink_to(".git/annex/objects/b")
    with pytest.raises(UsageError, match=r"b.txt is a link to .*, which does not exist"):
        input_paths(tmp_path)


@pytest.mark.parametrize("name", ["a.txt", "."], ids=["file", "folder"])
@pytest.mark.parametrize("order", [("real", "link"), ("link", "real"), ("link", "other link")])
def test_text_import_reads_an_input_once_whichever_path_names_it(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]], name: str, order: tuple[str, str]
) -> None:
    (hostile_dir / "real").mkdir()
    (hostile_dir / "real/a.txt").write_text("one")
    (hostile_dir / "real/latest.txt").symlink_to("a.txt")
    for link in "link", "other link":
        (hostile_dir / link).symlink_to("real")
    first, second = (hostile_dir / folder / name for folder in order)
    for paths in [first, second], [second], [first]:
        assert list(import_texts(*paths).values()) == [[document("one")]]


def test_text_import_accepts_one_split_of_save_to_disk_dataset_but_not_several(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    from datasets import Dataset, DatasetDict

    rows = Dataset.from_dict({"text": ["one", "two"]})
    saved = hostile_dir / "saved"
    DatasetDict({"train": rows, "test": rows}).save_to_disk(saved)
    with pytest.raises(UsageError, match=r"with splits; specify one of them, such as (?s:.*)/saved/train"):
        import_texts(saved)

    train = saved / "train"
    shutil.copy(train / "data-00000-of-00001.arrow", train / "cache-1f.arrow")  # as `map` leaves it
    expected = {"data-00000-of-00001": [document("one"), document("two")]}
    assert import_texts(train) == expected
    assert import_texts(*train.iterdir()) == expected
    with pytest.raises(UsageError, match="only dataset metadata"):
        import_texts(train / "state.json")


def test_text_import_skips_cached_map_results_unless_named_explicitly(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    """The datasets library caches both the dataset and the result of `map`."""
    from datasets import load_dataset

    rows = hostile_dir / "rows.jsonl"
    rows.write_text('{"text": "ONE"}\n{"text": "TWO"}\n')
    loaded = load_dataset("json", data_files=str(rows), split="train", cache_dir=str(hostile_dir / "cache"))
    loaded.map(lambda row: {"text": row["text"].lower()})
    (mapped,) = (hostile_dir / "cache").rglob("cache-*.arrow")
    assert [*import_texts(hostile_dir / "cache").values()] == [[document("ONE"), document("TWO")]]
    assert f"skipping {mapped}: it is a `map` result" in messages[1]
    assert [*import_texts(mapped, remove_others=True).values()] == [[document("one"), document("two")]]


def test_text_import_of_source_code_folder_skips_package_lock_json(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = hostile_dir / "shop"
    shop.mkdir()
    for name in ("a.ts", "b.ts"):
        (shop / name).write_text("export")
    (shop / "package-lock.json").write_text(
        json.dumps({"packages": {"a": {"version": "1.0"} | dict.fromkeys("bcdef")}})
    )
    (shop / "guide.md").write_text("How to use it. " * 9)
    monkeypatch.setattr(text_folder, "SMALL_FILE_BYTES", 20)
    assert import_texts(shop) == {"guide": [document("How to use it. " * 9)], "shop": [document("export")] * 2}
    assert "Skipped files that do not look like training text: package-lock.json" in messages[0]

    (shop / "texts.jsonl").write_text('{"text": "one"}\n' * 9)
    assert "a.ts" in "".join(map(str, text_folder.classify_files(shop)[1])), (
        "next to a dataset, scripts should be skipped"
    )


def test_text_import_expands_glob_unless_a_file_has_that_name(tmp_path: Path) -> None:
    for name in ("a1.txt", "a2.txt", "a[1].txt"):
        (tmp_path / name).write_text("one")
    assert input_paths(tmp_path / "a?.txt") == [tmp_path / "a1.txt", tmp_path / "a2.txt"]
    assert input_paths(tmp_path / "a[1].txt") == [tmp_path / "a[1].txt"]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("docs/**/*.txt", ["1.txt", "a/2.txt", "a/b[1]/train/3.txt"]),
        ("**/**/*.txt", ["1.txt", "a/2.txt", "a/b[1]/train/3.txt"]),
        ("d*/**.txt", ["1.txt", "a/2.txt", "a/b[1]/train/3.txt"]),
        ("docs/**/train", ["a/b[1]/train"]),
        ("docs/**/*", ["1.txt", "a"]),
        ("docs/**", ["1.txt", "a"]),
    ],
)
def test_recursive_pattern_selects_each_file_once_at_any_depth(tmp_path, monkeypatch, pattern, expected):
    monkeypatch.chdir(tmp_path)
    for name in "1.txt", "a/2.txt", "a/b[1]/train/3.txt", ".cache/4.txt":
        Path("docs", name).parent.mkdir(parents=True, exist_ok=True)
        Path("docs", name).write_text("one")
    Path("docs/a/loop").symlink_to(".")
    for path in Path(pattern), tmp_path / pattern:
        assert [os.path.relpath(each, "docs") for each in input_paths(path)] == expected


def test_text_import_rejects_git_lfs_pointer_before_conversion(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    text, pointer = hostile_dir / "a.txt", hostile_dir / "z.txt"
    text.write_text("one")
    pointer.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n")
    with pytest.raises(UsageError, match=r"z\.txt is a Git LFS pointer"):
        import_texts(text, pointer)
    assert not list(hostile_dir.rglob("a.bin"))

    pointer.unlink()
    pointer.symlink_to(".git/annex/objects/4d7a")
    with pytest.raises(UsageError, match="which does not exist"):
        import_texts(pointer)


def test_text_import_fails_after_naming_every_bad_file_and_retry_skips_converted_files(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the start of a large file is checked before tokenizing."""
    monkeypatch.setattr(input_check, "SMALL_FILE_BYTES", 0)
    monkeypatch.setattr(input_check, "BLOCK_CHARS", 1)
    texts = [hostile_dir / f"{number}.txt" for number in range(9)]
    for number, text in enumerate(texts):
        text.write_bytes(b"one\n" * 9000 + b"caf\xe9" if number < 7 else b"one")
    with pytest.raises(UsageError, match="the 7 files above cannot be used"):
        import_texts(*texts)
    assert sum(".txt, line 9,001: not valid UTF-8" in line for line in messages) == 7

    texts[0].write_text("one")
    with pytest.raises(UsageError, match="the 6 files"):
        import_texts(*texts)
    assert import_texts(texts[0], *texts[7:]) == {name: [document("one")] for name in "078"}
    assert messages == [], "finished files should be kept"

    monkeypatch.undo()
    with pytest.raises(UsageError, match="the 6 files"):
        import_text(hostile_dir, "new", texts, Path("gone"), messages.append, new_tokenizer=270)


def test_text_import_splits_documents_again_when_separator_changes(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.txt"
    text.write_text("one\n<|end|>\ntwo\n")
    assert len(import_texts(text)["a"]) == 1
    assert "add --separator '<|end|>'" in messages[-1]
    assert import_texts(text, separator="<|end|>") == {"a": [document("one"), document("two")]}
    assert len(import_texts(text)["a"]) == 1


def test_text_import_of_nested_field_splits_json_by_item_and_jsonl_by_line(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    article = json.dumps({"id": 1, "body_text": [{"text": "One."}, {"text": "Two."}]})
    files = [hostile_dir / "a.json", hostile_dir / "b.json"]
    for file in files:
        file.write_text(article)
    apart = [document("One."), document("Two.")]
    assert import_texts(*files, field="body_text.text") == {"a": apart, "b": apart}

    lines = hostile_dir / "all.jsonl"
    lines.write_text(f"{article}\n{article}\n")
    assert import_texts(lines, field="body_text.text", remove_others=True) == {"all": [document("One.\nTwo.")] * 2}


def test_text_import_accepts_non_utf8_file_name(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    text = Path(os.fsdecode(os.fsencode(hostile_dir) + b"/K\xf6ln.txt"))
    text.write_text("one")
    assert import_texts(text) == {"K_ln": [document("one")]}
    assert import_texts(text) == {"K_ln": [document("one")]}
    assert messages == []


def test_text_import_skips_empty_file_and_fails_if_all_are_empty(
    hostile_dir: Path, import_texts: Callable[..., dict[str, list[str]]]
) -> None:
    """Spark writes such files."""
    empty, text = hostile_dir / "part-0.jsonl", hostile_dir / "part-1.jsonl"
    empty.write_bytes(b"")
    with pytest.raises(KitError, match="no text found in part-0"):
        import_texts(empty)

    text.write_text('{"text": "one"}')
    assert import_texts(empty, text) == {"part-1": [document("one")]}

    text.write_text("")
    with pytest.raises(UsageError, match="has documents that are no longer in"):
        import_texts(empty, text)
    with pytest.raises(KitError, match="no text found in part-0, part-1"):
        import_texts(empty, text, remove_others=True)


def test_text_import_trains_new_tokenizer_once_and_rejects_other_vocabulary_size(tmp_path: Path) -> None:
    text = tmp_path / "a.txt"
    text.write_text("hello world, hello moon. " * 100)
    messages: list[str] = []

    def make(size: int) -> Path:
        messages.clear()
        return import_text(tmp_path, "mine", [text], Path("gone"), messages.append, new_tokenizer=size)

    folder = make(270)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer" / "tokenizer.json"))
    assert tokenizer.get_vocab_size() == 270
    assert tokenizer.decode(read_documents(folder / "a")[0]) == text.read_text()
    assert json.loads((folder / "tokenizer" / "tokenizer_config.json").read_text())["add_bos_token"], (
        "Ollama reads this key"
    )

    make(270)
    assert messages == [], "the tokenizer should be trained only once"

    with pytest.raises(UsageError, match="was built with a different tokenizer; choose another --name"):
        make(280)


def test_text_import_rejects_invalid_source_path_dataset_name_or_tokenizer(tmp_path: Path, debug_corpus: Path) -> None:
    def error_message(tokenizer: Path = debug_corpus / "tokenizer", name: str = "mine") -> str:
        with pytest.raises(UsageError) as caught:
            import_text(tmp_path, name, [text], tokenizer, print)
        return str(caught.value)

    text = Path("https://a.invalid/a.txt")
    assert "download it first" in error_message()

    text = tmp_path / "a.txt"
    assert "does not exist" in error_message()

    text.write_text("one")
    assert "use only letters" in error_message(name="../mine")
    assert "tokenizer/tokenizer.json does not exist: run" in error_message(Path("tokenizer"))
    import_text(tmp_path, "mine", [text], debug_corpus / "tokenizer", print)

    other = tmp_path / "other"
    shutil.copytree(debug_corpus / "tokenizer", other)
    saved = Tokenizer.from_file(str(other / "tokenizer.json"))
    saved.enable_truncation(2)
    saved.save(str(other / "tokenizer.json"))
    import_text(tmp_path, "mine", [text], other, print)  # Produces the same tokens.

    saved.add_tokens(["one"])
    saved.save(str(other / "tokenizer.json"))
    assert "was built with a different tokenizer; add --tokenizer" in error_message(other)


def hub_error(status: int, kind: type[errors.HfHubHTTPError] = errors.HfHubHTTPError) -> Exception:
    """Return the exception that huggingface_hub raises for an HTTP status."""
    response = httpx2.Response(status, request=httpx2.Request("GET", "https://a.invalid"))
    error: Exception = kind("bad\nmore", response=response)
    if status in (403, 429):  # For these statuses, the library reports a missing connection.
        offline: Exception = errors.LocalEntryNotFoundError("no connection")
        offline.__cause__ = error
        return offline
    return error


@pytest.mark.parametrize(
    ("problem", "kind", "message"),
    [
        (hub_error(401, errors.GatedRepoError), UsageError, "accept its licence at .*hf auth login"),
        (hub_error(401), UsageError, "rejected your token; log in"),
        (hub_error(403), UsageError, "your token lacks read access; at .*/settings/tokens"),
        (hub_error(404), UsageError, "does not exist or lacks a required file"),
        (
            hub_error(429),
            KitError,
            "download .*: HfHubHTTPError: bad more. Wait a few minutes.*finished files are kept",
        ),
        (errors.OfflineModeIsEnabled("unset it"), KitError, "OfflineModeIsEnabled: unset it"),
        (httpx2.ConnectError("bad\nmore"), KitError, "could not download .*: ConnectError.*finished files are kept"),
    ],
)
def test_hugging_face_hub_errors_become_one_line_advice(problem: Exception, kind: type[KitError], message: str) -> None:
    with pytest.raises(kind, match=message) as caught, translate_hub_errors("meta-llama/Llama-3.1-8B"):
        raise problem
    assert type(caught.value) is kind
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(("status", "advises_waiting"), [(402, False), (429, True), (503, True)])
def test_exhausted_download_allowance_is_explained_without_the_token(
    monkeypatch: pytest.MonkeyPatch, status: int, advises_waiting: bool
) -> None:
    monkeypatch.setenv("HF_TOKEN", "HUSH-of-the-hub")
    headers = {"X-Error-Message": "HUSH-of-the-hub has used its allowance."}
    if status == 402:
        headers["X-Error-Code"] = "EgressLimitReached"
    response = httpx2.Response(status, headers=headers, request=httpx2.Request("GET", "https://a.invalid"))
    with pytest.raises(KitError) as caught, translate_hub_errors("team/model"):
        hf_raise_for_status(response)
    message = str(caught.value)
    assert "HUSH" not in message
    assert ("Wait a few minutes" in message) == advises_waiting
    assert ("HTTP 402: … has used its allowance. Resolve" in message) != advises_waiting
