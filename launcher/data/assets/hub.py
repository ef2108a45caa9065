"""What comes from Hugging Face: tokenizers, weights, and the text of c4."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Collection, Iterable, Iterator
from fnmatch import fnmatch
from pathlib import Path

from launcher.checkpoints.hf_model import (
    HF_CONFIG_FILE,
    HUB_URL_PATTERN,
    ORIGIN_FILE,
    RECIPE_MODEL_TYPES,
    download_folder,
    has_safetensors,
    qualified_folder,
    read_origin,
    sizes_from_hf_config,
)
from launcher.common.errors import KitError, UsageError
from launcher.common.files import write_atomic
from launcher.data.tokens import tokenizer_conversion_hint

#: Names of the files in the dataset allenai/c4, and how many there are.
C4_SHARDS = {
    "c4": ("en/c4-train.{:05d}-of-01024.json.gz", 1024),
    "c4_validation": ("en/c4-validation.{:05d}-of-00008.json.gz", 8),
}
#: Files of a tokenizer, as far as a model has them. The first ones say where a text ends. llama.cpp and Ollama read the
#: last two.
TOKENIZER_FILES = (
    "tokenizer_config.json", "special_tokens_map.json", "tokenizer.json",
    "chat_template.jinja", "tokenizer.model", "added_tokens.json",
)  # fmt: skip
#: Files of a published model.
WEIGHT_FILE_PATTERNS = ("*.safetensors", "*.safetensors.index.json", "config.json", "generation_config.json")
#: Characters of an error of the library that are shown.
MAX_ERROR_CHARS = 300
#: What to do about an answer of the server, by its status.
HTTP_STATUS_HINTS = {
    401: "Hugging Face refuses your token: log in with `hf auth login`, or fix HF_TOKEN",
    403: (
        "your token may not read it: at https://huggingface.co/settings/tokens, allow the token to read public gated "
        "repositories, or log in with one that may read all"
    ),
    404: "it is not there, or lacks a file that is needed: copy its name from its page",
}


def parse_model_name(typed: str) -> str:
    """The name of a model, also from its address in a browser."""
    address = HUB_URL_PATTERN.match(typed.strip())
    if address is None:
        return typed.strip().rstrip("/")

    name, branch = address.groups()
    if name.startswith("datasets/"):
        raise UsageError(
            f"{typed} is a dataset: get it by `hf download`, and then import its files with `assets --text`"
        )
    if branch not in (None, "main"):
        raise UsageError(f"{typed} names another branch than main, and only that can be downloaded: leave it out")
    return name


def download_model(model: str, assets: Path, *, weights: bool) -> Path:
    """Download a model's tokenizer, and optionally its weights, to a folder in ``assets``, and return that folder."""
    place = download_folder(assets, model)
    with translate_hub_errors(model):
        files = list_repo_files(model)
        if files is not None and (missing := missing_files_problem(model, files, place, weights=weights)):
            raise UsageError(missing)

        existing = model_files(place)
        if existing and not read_origin(place):  # Earlier versions did not record the origin.
            if files is None:
                return use_unverified(model, place, weights=weights)
            if not all(name in files and is_downloaded_from(model, place, name) for name in existing):
                place = qualified_folder(assets, model)
        if weights and files and (stale := sorted({file.name for file in place.glob("*.safetensors")} - files)):
            raise UsageError(
                f"{place} contains {stale[0]}, which is not part of {model} and could be loaded instead of its "
                "weights: move that file or the folder away, and run the command again"
            )
        try:
            download_files(model, files or (), place, weights=weights)
        finally:  # A download that fails before its first file, as for a gated model, does not claim the folder.
            if model_files(place):
                write_atomic(place / ORIGIN_FILE, f"{model}\n")
    # The library only warns if it cannot ask for the list of files.
    if not is_complete(place, weights=weights):
        raise KitError(f"{model} could not be downloaded, as said above: look at HF_TOKEN and at the network")
    return place


def download_files(model: str, files: Iterable[str], place: Path, *, weights: bool) -> None:
    """Download the files that a run reads. Skip duplicate weights in subfolders and in Mistral's own format."""
    from huggingface_hub import snapshot_download

    if weights:
        snapshot_download(model, allow_patterns=[HF_CONFIG_FILE], local_dir=place)
        check_model_type(model, place / HF_CONFIG_FILE)
    duplicates = ["*/*", *(["consolidated*"] if any(fnmatch(name, "model*.safetensors") for name in files) else [])]
    wanted = [*TOKENIZER_FILES, *(WEIGHT_FILE_PATTERNS if weights else ())]
    snapshot_download(model, allow_patterns=wanted, ignore_patterns=duplicates, local_dir=place)


def model_files(place: Path) -> set[str]:
    """Return the names of the tokenizer and weight files in a folder."""
    return {file.name for pattern in (*TOKENIZER_FILES, *WEIGHT_FILE_PATTERNS) for file in place.glob(pattern)}


def is_complete(place: Path, *, weights: bool) -> bool:
    return (place / "tokenizer.json").is_file() and (has_safetensors(place) or not weights)


def is_downloaded_from(model: str, place: Path, name: str) -> bool:
    """Return True if the ETag that huggingface_hub recorded for a local file matches the file in the repository."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    record = place / ".cache" / "huggingface" / "download" / f"{name}.metadata"  # Lines: commit, ETag, time.
    return record.is_file() and get_hf_file_metadata(hf_hub_url(model, name)).etag in record.read_text().split()


def use_unverified(model: str, place: Path, *, weights: bool) -> Path:
    """Return a folder of unknown origin unchanged, with a warning, because the Hub is unreachable."""
    problem = f"Hugging Face is unreachable, so it is unknown whether {place} contains {model} or another model"
    if not is_complete(place, weights=weights):
        raise KitError(f"{problem}, and files are missing: check HF_TOKEN and the network, and run the command again")
    print(f"warning: {problem}", file=sys.stderr)
    return place


def check_model_type(model: str, config: Path) -> None:
    """Refuse a model with which no run can begin, as far as its ``config.json`` tells."""
    try:
        about = json.loads(config.read_text(encoding="utf-8-sig"))
        if about.get("model_type") not in (None, *RECIPE_MODEL_TYPES):
            sizes_from_hf_config(about)
    except (OSError, json.JSONDecodeError):  # said when a run begins with it
        return
    except ValueError as why:
        raise UsageError(f"no run can begin with {model}: {why}. For its tokenizer, leave --weights out") from None


def list_repo_files(model: str) -> set[str] | None:
    """Names of the files of a model; None if Hugging Face does not answer: those that are on the disk may do."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HFValidationError, RepositoryNotFoundError

    try:
        return {file.rfilename for file in HfApi().model_info(model, revision="main").siblings or ()} or None
    except (HFValidationError, RepositoryNotFoundError):
        raise
    except Exception:  # of the library, or of the HTTP library below it
        return None


def missing_files_problem(model: str, files: Collection[str], place: Path, *, weights: bool) -> str:
    """Why a model with these files cannot be used; empty if it can."""
    has_weights = any(name.endswith(".safetensors") and "/" not in name for name in files)
    if any(name.endswith(".gguf") for name in files) and not has_weights:
        return f"{model} has only GGUF, which cannot be read: take the model from which it was made"
    if "tokenizer.json" not in files:
        convert = tokenizer_conversion_hint(files, model, place) or "it has no tokenizer. Take that of another model"
        return f"{model} has no tokenizer.json: {convert}"
    if weights and not has_weights:
        return (
            f"{model} has no weights in safetensors: choose another model, or load it with the library "
            f'transformers, and write it by save_pretrained("{place}")'
        )
    return ""


def download_c4_shard(file: str, folder: Path) -> Path:
    """Download one file of c4."""
    from huggingface_hub import hf_hub_download

    with translate_hub_errors("allenai/c4"):
        return Path(hf_hub_download("allenai/c4", file, repo_type="dataset", local_dir=folder))


@contextlib.contextmanager
def translate_hub_errors(repository: str) -> Iterator[None]:
    """Turn an error of the download into one line that says what to do."""
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError

    try:
        yield
    except (KitError, PermissionError):  # the folder is of another user
        raise
    except HFValidationError as error:
        raise UsageError(f"{repository} is no name on Hugging Face: one is like openai-community/gpt2") from error
    except GatedRepoError as error:
        raise UsageError(
            f"{repository} is gated: accept its licence at https://huggingface.co/{repository}, wait for the "
            "approval, and log in with `hf auth login` (or set HF_TOKEN)"
        ) from error
    except RepositoryNotFoundError as error:
        raise UsageError(
            f"there is no {repository} on Hugging Face, or it is private: copy the name from its page. For a private "
            "one, log in with `hf auth login` (or set HF_TOKEN)"
        ) from error
    except Exception as error:  # of the library, or of the HTTP library below it
        cause: BaseException = error
        while cause.__cause__ is not None:  # the library takes most errors for a missing connection
            cause = cause.__cause__
        status = getattr(getattr(cause, "response", None), "status_code", 0)
        if status in HTTP_STATUS_HINTS:
            raise UsageError(f"{repository} could not be downloaded: {HTTP_STATUS_HINTS[status]}") from error
        problem = " ".join(f"{type(cause).__name__}: {cause}".split())[:MAX_ERROR_CHARS].rstrip(".")
        raise KitError(
            f"{repository} could not be downloaded: {problem}. Wait some minutes, and run the command again, on a "
            "machine that has internet and shares this folder: what is finished is kept"
        ) from error
