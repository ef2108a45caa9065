"""Tokenizer and token files: what is made, what is kept after a kill, and what errors say."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx2
import psutil
import pytest
from huggingface_hub import constants, errors, hf_api
from tokenizers import Tokenizer

from launcher.checkpoints.hf_model import ORIGIN_FILE, weights_path_hint
from launcher.common.errors import KitError, UsageError
from launcher.data.assets import command, convert, debug, publish, text_folder
from launcher.data.assets.documents import ReadOptions
from launcher.data.assets.hub import parse_model_name, translate_hub_errors
from launcher.data.tokens import INCOMPLETE_MARKER, boundary_tokens
from tests.support.fake_hub import FakeHub, serving

C4 = "datasets/allenai/c4/resolve/main/en"


def documents(name: Path) -> list[list[int]]:
    """Reads a token file as Megatron-LM describes it, without any code of the kit."""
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
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A part of the debug corpus, with its tokenizer."""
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


def test_the_debug_corpus_is_real_text(built: Path) -> None:
    tokenizer = Tokenizer.from_file(str(built / "tokenizer" / "tokenizer.json"))
    assert tokenizer.get_vocab_size() == 2048
    for place, least in ((built, 140), (built.with_name("debug_validation"), 50)):
        found = documents(place / "python")
        assert len(found) >= least
        assert all((one[0], one[-1]) == (0, 1) for one in found), "<|begin|> and <|end|>"
        assert "import " in "".join(tokenizer.decode(one) for one in found)


def test_a_killed_download_goes_on_where_it_was(tmp_path: Path, built: Path, hub: FakeHub) -> None:
    """And training sees no part of the data, nor tokens that are half written."""
    c4 = tmp_path / "outputs" / "assets" / "c4"

    def launch() -> subprocess.Popen[str]:
        words = ["--dataset=c4", "--shards=3", f"--tokenizer={built / 'tokenizer'}"]
        return subprocess.Popen(
            [sys.executable, "-m", "launcher", "assets", *words],
            cwd=tmp_path, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip

    hub.hold = "2-of-01024.json.gz"
    process = launch()
    deadline = time.monotonic() + 90
    while len(list(c4.glob(".unfinished/*.idx"))) < 2 and time.monotonic() < deadline:
        time.sleep(0.05)

    children = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=10)
    assert psutil.wait_procs(children, timeout=10)[1] == [], "its processes end with it"
    assert list(c4.glob("*.idx")) == []

    hub.hold = ""
    process = launch()
    said, problem = process.communicate(timeout=90)
    assert process.returncode == 0, problem
    assert "1 of 1: c4-train.00002-of-01024, " in said
    assert [hub.served[f"c4-train.0000{n}-of-01024.json.gz"] for n in (0, 1)] == [1, 1]

    tokenizer = Tokenizer.from_file(str(built / "tokenizer" / "tokenizer.json"))
    for number in range(3):
        (one,) = documents(c4 / f"c4-train.{number:05d}-of-01024")
        assert tokenizer.decode(one) == f"shard {number}"
    assert not (c4 / ".unfinished").exists(), "the text is deleted"


def offer(hub: FakeHub, model: str, names: Iterable[str], content: str = "") -> None:
    """Let the hub have a model with these files. Each contains its own name, followed by ``content``."""
    version = "0" * 40
    tree = [{"type": "file", "path": name, "size": len(name + content), "oid": name} for name in names]
    about = {"id": model, "sha": version, "siblings": [{"rfilename": name} for name in names]}
    hub.files[f"api/models/{model}/revision/main"] = json.dumps(about).encode()
    hub.files[f"api/models/{model}/tree/{version}?recursive=true&expand=false"] = json.dumps(tree).encode()
    for revision in version, "main":
        hub.files |= {f"{model}/resolve/{revision}/{name}": f"{name}{content}".encode() for name in names}


@pytest.mark.parametrize("weights", [False, True])
def test_a_published_model_is_downloaded_without_its_second_copy(tmp_path: Path, hub: FakeHub, weights: bool) -> None:
    of_tokenizer = {"tokenizer.json", "chat_template.jinja", "tokenizer.model", "added_tokens.json"}
    of_weights = {"config.json", "model.safetensors.index.json", "model-1.safetensors"}
    names = [*of_tokenizer, *of_weights, "original/consolidated.00.pth", "README.md"]
    names += ["original/model.safetensors", "consolidated.safetensors"]
    offer(hub, "a/Llama-9", names)

    command = [sys.executable, "-m", "launcher", "assets", "--model=a/Llama-9", *["--weights"] * weights]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "done: outputs/assets/Llama-9\n", done.stderr

    place = tmp_path / "outputs" / "assets" / "Llama-9"
    found = {path.name for path in place.iterdir()} - {".cache", ORIGIN_FILE}
    assert found == (of_tokenizer | of_weights if weights else of_tokenizer)


SINGLE_FILE = ["config.json", "tokenizer.json", "model.safetensors"]
SHARDED = ["config.json", "tokenizer.json", "model-1.safetensors", "model.safetensors.index.json"]


@pytest.mark.parametrize("is_legacy", [False, True])
@pytest.mark.parametrize("names", [SINGLE_FILE, SHARDED])
def test_models_with_the_same_name_get_separate_folders(
    tmp_path: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch, names: list[str], is_legacy: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    outputs = Path("outputs")
    offer(hub, "alice/Llama", SINGLE_FILE, " alice")
    offer(hub, "bob/Llama", names, " bob")
    alice = command.download_model_assets(outputs, "alice/Llama", weights=True)
    if is_legacy:
        (alice / ORIGIN_FILE).unlink()

    for _ in range(2):
        bob = command.download_model_assets(outputs, "bob/Llama", weights=True)
        assert command.download_model_assets(outputs, "alice/Llama", weights=True) == alice
    assert (alice.name, bob.name) == ("Llama", "bob--Llama")
    for place, owner, expected in (alice, "alice", SINGLE_FILE), (bob, "bob", names):
        assert {file.name: file.read_text() for file in place.glob("[!.]*")} == {
            name: f"{name} {owner}" for name in expected
        }
        assert weights_path_hint(f"{owner}/Llama").endswith(f"--from {place}")
    assert hub.served["tokenizer.json"] == 2, "existing files are not downloaded again"


def test_a_failed_download_does_not_claim_the_folder(tmp_path: Path, hub: FakeHub) -> None:
    offer(hub, "gated/Llama", ["tokenizer.json"])
    del hub.files[f"gated/Llama/resolve/{'0' * 40}/tokenizer.json"]
    with pytest.raises(UsageError):
        command.download_model_assets(tmp_path, "gated/Llama", weights=False)
    offer(hub, "mirror/Llama", ["tokenizer.json"])
    assert command.download_model_assets(tmp_path, "mirror/Llama", weights=False).name == "Llama"


def test_weights_of_an_earlier_revision_are_reported(tmp_path: Path, hub: FakeHub) -> None:
    offer(hub, "alice/Llama", SINGLE_FILE)
    command.download_model_assets(tmp_path, "alice/Llama", weights=True)
    offer(hub, "alice/Llama", SHARDED)
    with pytest.raises(UsageError, match=r"contains model\.safetensors, which is not part of alice/Llama"):
        command.download_model_assets(tmp_path, "alice/Llama", weights=True)


def test_an_existing_folder_is_usable_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("launcher.data.assets.hub.list_repo_files", lambda model: None)
    place = tmp_path / "assets" / "Llama"
    place.mkdir(parents=True)
    (place / "tokenizer.json").touch()
    assert command.download_model_assets(tmp_path, "alice/Llama", weights=False) == place
    assert "unknown whether" in capsys.readouterr().err
    with pytest.raises(KitError, match="files are missing"):
        command.download_model_assets(tmp_path, "alice/Llama", weights=True)


@pytest.mark.parametrize(
    "said",
    [
        "a/Llama-9",
        "https://huggingface.co/a/Llama-9",
        "huggingface.co/a/Llama-9/",
        "https://hf.co/a/Llama-9/tree/main",
        "https://huggingface.co/a/Llama-9/blob/main/config.json?download=true",
    ],
)
def test_the_address_of_a_model_is_its_name(said: str) -> None:
    assert parse_model_name(said) == "a/Llama-9"


def test_an_address_of_something_else_is_refused() -> None:
    with pytest.raises(UsageError, match="a dataset; download it with `hf download`"):
        parse_model_name("https://huggingface.co/datasets/allenai/c4")
    with pytest.raises(UsageError, match="specifies a branch, but only main"):
        parse_model_name("https://huggingface.co/a/Llama-9/tree/v2")
    assert parse_model_name("https://huggingface.co/gpt2") == "gpt2"


def test_a_model_that_cannot_be_used_is_named(tmp_path: Path, hub: FakeHub) -> None:
    def refusal(model: str, *, weights: bool = False) -> str:
        with pytest.raises(UsageError) as caught:
            command.download_model_assets(tmp_path, model, weights=weights)
        return str(caught.value)

    place = tmp_path / "assets" / "Lama-9"
    place.mkdir(parents=True)
    (place / "tokenizer.json").touch()  # of another model
    assert "a/Lama-9 does not exist on Hugging Face" in refusal("a/Lama-9")
    assert "a b/Llama-9 is not a valid Hugging Face name" in refusal("a b/Llama-9")

    offer(hub, "a/old", ["config.json", "tokenizer.model"])
    assert "a/old has no tokenizer.json: it only has tokenizer.model" in refusal("a/old")
    offer(hub, "a/torch", ["config.json", "tokenizer.json", "pytorch_model.bin"])
    assert "no safetensors weights; choose" in refusal("a/torch", weights=True)
    offer(hub, "a/small", ["config.json", "small-Q4.gguf"])
    assert "a/small has only GGUF weights, which are not supported; use the model" in refusal("a/small", weights=True)
    assert set(hub.served) == {"main"}, "nothing is downloaded before"

    offer(hub, "a/gpt", ["config.json", "tokenizer.json", "model.safetensors"])
    hub.files[f"a/gpt/resolve/{'0' * 40}/config.json"] = b'{"model_type": "gpt2"}'
    assert "cannot train from a/gpt: the model type is gpt2, but only Llama" in refusal("a/gpt", weights=True)
    assert not hub.served["model.safetensors"]

    with pytest.raises(UsageError, match=r"choose c4 or .* `hf download a/web .* assets --text web --name web`"):
        command.import_c4(tmp_path, "https://huggingface.co/datasets/a/web", 1, place, print)


@pytest.mark.timeout(600)  # the network may be slow
@pytest.mark.usefixtures("internet")
def test_a_real_model_gives_the_tokens_of_its_texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """GPT-2 does not say which token ends a text."""
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)
    try:
        model = command.download_model_assets(tmp_path, "https://huggingface.co/openai-community/gpt2", weights=False)
    except KitError as error:
        pytest.skip(f"this machine does not reach the hub: {error}")

    text = tmp_path / "a.txt"
    text.write_text("The river runs.")
    place = command.import_text(tmp_path, "mine", [text], model, print)
    assert documents(place / "a") == [[464, 7850, 4539, 13, 50256]]
    assert boundary_tokens(str(place)) == ([], [50256])


def test_a_damaged_shard_is_downloaded_again(
    tmp_path: Path, built: Path, hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outputs = Path("outputs")  # as the command line has it
    name = f"{C4}/c4-train.00000-of-01024.json.gz"
    whole = hub.files[name]
    hub.files[name] = whole[:-9]
    with pytest.raises(KitError, match=r"00000-of-01024\.json\.gz is corrupt"):
        command.import_c4(outputs, "c4", 1, built / "tokenizer", print)
    assert list(outputs.rglob("*.gz")) == []

    hub.files[name] = whole
    place = command.import_c4(outputs, "c4", 1, built / "tokenizer", print)
    assert len(documents(place / "c4-train.00000-of-01024")) == 1


@pytest.fixture
def imported(hostile_dir: Path, built: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, list[str]]]:
    """Imports texts, as `launcher assets --text` does; returns the documents of each token file."""
    decoder = Tokenizer.from_file(str(built / "tokenizer" / "tokenizer.json"))
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)  # processes take a second each time

    def run(
        *files: Path, tokenizer: Path = built / "tokenizer", alone: bool = False, **how: Any
    ) -> dict[str, list[str]]:
        said.clear()
        place = command.import_text(
            hostile_dir, "mine", files, tokenizer, said.append, ReadOptions(**how), remove_others=alone
        )
        assert not (place / ".unfinished").exists()
        names = sorted(index.stem for index in place.glob("*.idx"))
        return {
            name: [decoder.decode(one, skip_special_tokens=False) for one in documents(place / name)] for name in names
        }

    return run


#: What the last import has said.
said: list[str] = []


def as_one(text: str) -> str:
    return f"<|begin|>{text}<|end|>"


def test_a_text_of_ones_own_is_imported_once(hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]) -> None:
    lines, plain = hostile_dir / "a [1].jsonl.gz", hostile_dir / "b.txt"
    lines.write_bytes(gzip.compress(b'{"text": "one"}\n\n{"text": null}\n{"text": "two"}\n'))
    plain.write_text("first line\nsecond line\n")
    both = {"a [1]": [as_one("one"), as_one("two")], "b": [as_one("first line\nsecond line\n")]}
    assert imported(lines, plain) == both
    assert sum("skipped 1 of 3 records" in line for line in said) == 1
    assert imported(lines, plain) == both
    assert said == [], "nothing is made again"

    assert imported(plain) == both
    assert "also contains data from earlier commands: a [1]. To remove it, add --replace" in said[0]
    assert imported(plain, alone=True) == {"b": both["b"]}


def test_a_dataset_is_incomplete_until_it_has_all_its_files(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [hostile_dir / "a.txt", hostile_dir / "b.txt"]
    for text in texts:
        text.write_text("one")
    move = publish.move_token_file

    def only_the_first(index: Path, folder: Path) -> None:
        if index.stem == "b":
            raise KeyboardInterrupt
        move(index, folder)

    monkeypatch.setattr(publish, "move_token_file", only_the_first)
    with pytest.raises(KeyboardInterrupt):
        imported(*texts)
    mark = hostile_dir / "assets" / "mine" / INCOMPLETE_MARKER
    assert mark.exists()

    monkeypatch.setattr(publish, "move_token_file", move)
    assert imported(*texts) == {"a": [as_one("one")], "b": [as_one("one")]}
    assert not mark.exists()


def test_a_text_that_has_changed_is_read_again(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.txt"
    text.write_text("one")
    imported(text)

    text.write_text("two")
    os.utime(text, (1, 1))
    assert imported(text) == {"a": [as_one("two")]}, "it came from an archive, with its old date"

    (hostile_dir / "new").mkdir()
    moved = text.rename(hostile_dir / "new" / "a.txt")
    with pytest.raises(UsageError, match="add --replace"):
        imported(moved)
    assert imported(moved, alone=True) == {"a": [as_one("two")]}
    assert said == [], "it is the same text"
    assert imported(moved) == {"a": [as_one("two")]}, "its new place is known"


def test_token_files_of_version_1_are_kept(hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]) -> None:
    """They have the path of their text only."""
    text = hostile_dir / "a.txt"
    text.write_text("one")
    imported(text)
    (hostile_dir / "assets" / "mine" / "a.source").write_text(str(text))
    assert imported(text) == {"a": [as_one("one")]}
    assert said == []

    text.write_text("two")
    os.utime(text, (1, 1))
    assert imported(text) == {"a": [as_one("two")]}


def test_two_texts_of_one_name_are_both_kept(hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]) -> None:
    first, second = hostile_dir / "p.txt", hostile_dir / "de" / "p.txt"
    second.parent.mkdir()
    first.write_text("one")
    second.write_text("zwei")

    imported(first)
    with (
        publish.dataset_lock(hostile_dir / "assets" / "mine"),
        pytest.raises(UsageError, match="wait for it to finish"),
    ):
        imported(second)
    assert imported(second) == {"p": [as_one("one")], "de-p": [as_one("zwei")]}, "the refusal has left no trace"


def test_special_tokens_in_a_text_are_text_unless_told_otherwise(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.jsonl"
    text.write_text('{"text": "<|begin|>The tag <|end|>"}\n')
    tokens = hostile_dir / "assets" / "mine" / "a"
    imported(text)
    assert [each in documents(tokens)[0][1:-1] for each in (0, 1)] == [False, False], "they are text"

    imported(text, parse_special_tokens=True)
    assert documents(tokens)[0].count(0) == 1, "it begins once"
    assert documents(tokens)[0].count(1) == 1


def test_a_folder_is_read_with_all_that_is_in_it(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = hostile_dir / "data"
    texts = {"en/1.txt": "one", "en/old/1.txt": "two", "README.md": "about", "map.png": "3", ".cache/4.txt": "four"}
    for name, text in texts.items():
        (shared / name).parent.mkdir(parents=True, exist_ok=True)
        (shared / name).write_text(text)
    (shared / "en" / "back").symlink_to(shared)
    assert imported(shared) == {"data": [as_one("one"), as_one("two")]}, "small files are one token file"
    assert "reading 2 of 4 files. Skipped files that do not look like training text, such as" in said[0]

    (shared / "map.png").write_bytes(b"\x89PNG" + bytes(9999))
    (shared / "load.py").write_text("a")
    (shared / "en/2.txt").write_text("three")
    assert imported(shared) == {"data": [as_one("one"), as_one("three"), as_one("two")]}
    assert "1 files to convert" in said[-2]
    (shared / "load.py").write_text("import this" * 99)
    assert len(imported(shared)["data"]) == 4, "this is a folder with a program"
    before = len(said)
    imported(shared)
    assert not any("to convert" in line for line in said[before:]), "nothing has changed"

    monkeypatch.setattr(text_folder, "SMALL_FILE_BYTES", 1000)
    assert {name: len(texts) for name, texts in imported(shared).items()} == {"data": 3, "load.py": 1}


def test_the_parts_of_a_dataset_for_validation_are_named(tmp_path: Path) -> None:
    def told(*names: str) -> list[str]:
        place = tmp_path / names[-1]
        for name in names:
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            (place / name).write_text("one")
        said: list[str] = []
        assert list(text_folder.resolve_inputs([place], said.append)) == [place]
        return said

    assert (
        "validation or test data, such as data/test-00000-of-1.txt"
        in told("data/train-00000-of-1.txt", "data/test-00000-of-1.txt")[0]
    )
    assert told("training.txt", "latest.txt") == told("test.txt", "trained.txt") == []

    said: list[str] = []
    for names in (["wiki.txt", "wiki.test.txt"], ["train", "held-out"], ["test1.txt", "test2.txt"], ["test.txt"]):
        files = [tmp_path / "test" / name for name in names]
        for file in files:
            place = file if file.suffix else file / "1.txt"
            place.parent.mkdir(parents=True, exist_ok=True)
            place.write_text("one")
        assert text_folder.resolve_inputs(files, said.append) == files
    assert [line.partition(". The")[0] for line in said] == [
        "1 of 2 files look like validation or test data, such as wiki.test.txt",
        "1 of 2 files look like validation or test data, such as held-out/1.txt",
    ]


def test_a_folder_without_some_of_its_files_is_refused(tmp_path: Path) -> None:
    """As after `git clone` of a dataset whose files are kept elsewhere."""
    (tmp_path / "a.txt").write_text("one")
    os.mkfifo(tmp_path / "pipe")
    assert list(text_folder.resolve_inputs([tmp_path], print)) == [tmp_path], "nobody waits for the pipe"
    (tmp_path / "b.txt").symlink_to(".git/annex/objects/b")
    with pytest.raises(UsageError, match=r"b.txt is a link to .*, which does not exist"):
        list(text_folder.resolve_inputs([tmp_path], print))


def test_what_cannot_be_used_in_a_folder_is_left_out(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    shared = hostile_dir / "data"
    shared.mkdir()
    for number in range(9):
        (shared / f"{number}.jsonl").write_text('{"text": "good"}\n')
    (shared / "5.jsonl").write_bytes(b"version https://git-lfs.github.com/spec/v1\n")
    (shared / "6.txt").write_bytes(b"\xe4\xf6\xfc")
    assert imported(shared) == {"data": [as_one("good")] * 8}
    assert "skipped 2 of 10 files. First problem: " in said[-1]
    assert "a Git LFS pointer" in said[-1]

    for number in range(7):
        (shared / f"{number}.jsonl").write_text("{")
    with pytest.raises(UsageError, match="8 of 10 files in "):
        imported(shared)


def test_a_dataset_that_was_saved_to_disk_is_read(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    from datasets import Dataset, DatasetDict

    rows = Dataset.from_dict({"text": ["one", "two"]})
    saved = hostile_dir / "saved"
    DatasetDict({"train": rows, "test": rows}).save_to_disk(saved)
    with pytest.raises(UsageError, match=r"with splits; specify one of them, such as (?s:.*)/saved/train"):
        imported(saved)

    train = saved / "train"
    shutil.copy(train / "data-00000-of-00001.arrow", train / "cache-1f.arrow")  # as `map` leaves it
    found = {"data-00000-of-00001": [as_one("one"), as_one("two")]}
    assert imported(train) == found
    assert imported(*train.iterdir()) == found
    with pytest.raises(UsageError, match="only dataset metadata"):
        imported(train / "state.json")


def test_what_map_has_made_of_a_dataset_is_not_read_beside_it(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    """The library datasets keeps both in its cache."""
    from datasets import load_dataset

    rows = hostile_dir / "rows.jsonl"
    rows.write_text('{"text": "ONE"}\n{"text": "TWO"}\n')
    loaded = load_dataset("json", data_files=str(rows), split="train", cache_dir=str(hostile_dir / "cache"))
    loaded.map(lambda row: {"text": row["text"].lower()})
    (mapped,) = (hostile_dir / "cache").rglob("cache-*.arrow")
    assert [*imported(hostile_dir / "cache").values()] == [[as_one("ONE"), as_one("TWO")]]
    assert f"skipping {mapped}: it is a `map` result" in said[1]
    assert [*imported(mapped, alone=True).values()] == [[as_one("one"), as_one("two")]]


def test_code_is_read_whatever_lies_beside_it(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]], monkeypatch: pytest.MonkeyPatch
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
    assert imported(shop) == {"guide": [as_one("How to use it. " * 9)], "shop": [as_one("export")] * 2}
    assert "Skipped files that do not look like training text, such as" in said[0]

    (shop / "texts.jsonl").write_text('{"text": "one"}\n' * 9)
    assert "a.ts" in "".join(map(str, text_folder.classify_files(shop)[1])), "now it is a dataset with its scripts"


def test_a_pattern_in_quotes_is_that_of_a_shell(tmp_path: Path) -> None:
    for name in ("a1.txt", "a2.txt", "a[1].txt"):
        (tmp_path / name).write_text("one")
    assert text_folder.resolve_inputs([tmp_path / "a?.txt"], print) == [tmp_path / "a1.txt", tmp_path / "a2.txt"]
    assert text_folder.resolve_inputs([tmp_path / "a[1].txt"], print) == [tmp_path / "a[1].txt"]


def test_a_pointer_among_many_texts_is_found_before_the_work(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    text, pointer = hostile_dir / "a.txt", hostile_dir / "z.txt"
    text.write_text("one")
    pointer.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n")
    with pytest.raises(UsageError, match=r"z\.txt is a Git LFS pointer"):
        imported(text, pointer)
    assert not list(hostile_dir.rglob("a.bin"))

    pointer.unlink()
    pointer.symlink_to(".git/annex/objects/4d7a")
    with pytest.raises(UsageError, match="which does not exist"):
        imported(pointer)


def test_bad_files_do_not_end_an_import(hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]) -> None:
    texts = [hostile_dir / f"{number}.txt" for number in range(9)]
    for number, text in enumerate(texts):
        text.write_bytes(b"caf\xe9" if number < 7 else b"one")
    with pytest.raises(UsageError, match="7 of 9 files cannot be used") as caught:
        imported(*texts)
    assert str(caught.value).count("is not UTF-8") == 5, "the first few"
    assert sum(line.endswith(".txt cannot be used") for line in said) == 7

    texts[0].write_text("one")
    with pytest.raises(UsageError, match="6 of 7 files"):
        imported(*texts)
    assert imported(texts[0], *texts[7:]) == {name: [as_one("one")] for name in "078"}
    assert said == [], "what was finished is kept"

    with pytest.raises(UsageError, match="6 of 9 files"):
        command.import_text(hostile_dir, "new", texts, Path("gone"), said.append, new_tokenizer=270)


def test_another_separator_makes_other_documents(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    text = hostile_dir / "a.txt"
    text.write_text("one\n<|end|>\ntwo\n")
    assert len(imported(text)["a"]) == 1
    assert "add --separator '<|end|>'" in said[-1]
    assert imported(text, separator="<|end|>") == {"a": [as_one("one"), as_one("two")]}
    assert len(imported(text)["a"]) == 1


def test_paragraphs_of_a_json_file_are_documents(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    article = json.dumps({"id": 1, "body_text": [{"text": "One."}, {"text": "Two."}]})
    files = [hostile_dir / "a.json", hostile_dir / "b.json"]
    for file in files:
        file.write_text(article)
    apart = [as_one("One."), as_one("Two.")]
    assert imported(*files, field="body_text.text") == {"a": apart, "b": apart}

    lines = hostile_dir / "all.jsonl"
    lines.write_text(f"{article}\n{article}\n")
    assert imported(lines, field="body_text.text", alone=True) == {"all": [as_one("One.\nTwo.")] * 2}


def test_a_file_name_in_an_old_encoding_is_taken(
    hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]
) -> None:
    text = Path(os.fsdecode(os.fsencode(hostile_dir) + b"/K\xf6ln.txt"))
    text.write_text("one")
    assert imported(text) == {"K_ln": [as_one("one")]}
    assert imported(text) == {"K_ln": [as_one("one")]}
    assert said == []


def test_an_empty_part_of_a_text_is_left_out(hostile_dir: Path, imported: Callable[..., dict[str, list[str]]]) -> None:
    """Spark writes such files."""
    empty, text = hostile_dir / "part-0.jsonl", hostile_dir / "part-1.jsonl"
    empty.write_bytes(b"")
    with pytest.raises(KitError, match="no text found in part-0"):
        imported(empty)

    text.write_text('{"text": "one"}')
    assert imported(empty, text) == {"part-1": [as_one("one")]}

    text.write_text("")
    with pytest.raises(KitError, match="no text found in part-0, part-1"):
        imported(empty, text)


def test_a_tokenizer_is_made_from_the_text(tmp_path: Path) -> None:
    text = tmp_path / "a.txt"
    text.write_text("hello world, hello moon. " * 100)
    said: list[str] = []

    def make(size: int) -> Path:
        said.clear()
        return command.import_text(tmp_path, "mine", [text], Path("gone"), said.append, new_tokenizer=size)

    place = make(270)
    tokenizer = Tokenizer.from_file(str(place / "tokenizer" / "tokenizer.json"))
    assert tokenizer.get_vocab_size() == 270
    assert tokenizer.decode(documents(place / "a")[0]) == text.read_text()
    assert json.loads((place / "tokenizer" / "tokenizer_config.json").read_text())["add_bos_token"], "Ollama asks this"

    make(270)
    assert said == [], "it is made once"

    with pytest.raises(UsageError, match="was built with a different tokenizer; choose another --name"):
        make(280)


def test_what_cannot_be_imported_is_refused(tmp_path: Path, built: Path) -> None:
    def refusal(tokenizer: Path = built / "tokenizer", name: str = "mine") -> str:
        with pytest.raises(UsageError) as caught:
            command.import_text(tmp_path, name, [text], tokenizer, print)
        return str(caught.value)

    text = Path("https://a.invalid/a.txt")
    assert "download it first" in refusal()

    text = tmp_path / "a.txt"
    assert "does not exist" in refusal()

    text.write_text("one")
    assert "use only letters" in refusal(name="../mine")
    assert "tokenizer/tokenizer.json does not exist: run" in refusal(Path("tokenizer"))
    command.import_text(tmp_path, "mine", [text], built / "tokenizer", print)

    other = tmp_path / "other"
    shutil.copytree(built / "tokenizer", other)
    saved = Tokenizer.from_file(str(other / "tokenizer.json"))
    saved.enable_truncation(2)
    saved.save(str(other / "tokenizer.json"))
    command.import_text(tmp_path, "mine", [text], other, print)  # it makes the same tokens

    saved.add_tokens(["one"])
    saved.save(str(other / "tokenizer.json"))
    assert "was built with a different tokenizer; add --tokenizer" in refusal(other)


def refused(status: int, kind: type[errors.HfHubHTTPError] = errors.HfHubHTTPError) -> Exception:
    """What the library raises for an answer of the server."""
    response = httpx2.Response(status, request=httpx2.Request("GET", "https://a.invalid"))
    error: Exception = kind("bad\nmore", response=response)
    if status in (403, 429):  # it then says that there is no internet
        offline: Exception = errors.LocalEntryNotFoundError("no connection")
        offline.__cause__ = error
        return offline
    return error


@pytest.mark.parametrize(
    ("problem", "kind", "says"),
    [
        (refused(401, errors.GatedRepoError), UsageError, "accept its licence at .*hf auth login"),
        (refused(401), UsageError, "rejected your token; log in"),
        (refused(403), UsageError, "your token lacks read access; at .*/settings/tokens"),
        (refused(404), UsageError, "does not exist or lacks a required file"),
        (refused(429), KitError, "download .*: HfHubHTTPError: bad more. Wait a few minutes.*finished files are kept"),
        (errors.OfflineModeIsEnabled("unset it"), KitError, "OfflineModeIsEnabled: unset it"),
        (httpx2.ConnectError("bad\nmore"), KitError, "could not download .*: ConnectError.*finished files are kept"),
    ],
)
def test_a_download_that_fails_says_what_to_do(problem: Exception, kind: type[KitError], says: str) -> None:
    with pytest.raises(kind, match=says) as caught, translate_hub_errors("meta-llama/Llama-3.1-8B"):
        raise problem
    assert type(caught.value) is kind
    assert "\n" not in str(caught.value)
