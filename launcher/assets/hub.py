"""Download tokenizers, weights and c4 shards from Hugging Face."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import sys
from collections.abc import Collection, Iterable, Iterator
from fnmatch import fnmatch
from http import HTTPStatus
from pathlib import Path

from launcher.checkpoints.hf_model import (
    HF_CONFIG_FILE,
    HUB_URL_PATTERN,
    ORIGIN_FILE,
    RECIPE_MODEL_TYPES,
    has_safetensors,
    model_folder_path,
    qualified_folder,
    read_origin,
    sizes_from_hf_config,
)
from launcher.common.errors import KitError, UsageError
from launcher.common.files import write_atomic
from launcher.common.redaction import redact_secrets
from launcher.data.tokens import tokenizer_conversion_hint

#: File name pattern and shard count of each split of allenai/c4.
C4_SHARDS = {
    "c4": ("en/c4-train.{:05d}-of-01024.json.gz", 1024),
    "c4_validation": ("en/c4-validation.{:05d}-of-00008.json.gz", 8),
}
#: Tokenizer files, not all of which every model has. The first two define the BOS and EOS tokens. llama.cpp and Ollama
#: read the last two.
TOKENIZER_FILES = (
    "tokenizer_config.json", "special_tokens_map.json", "tokenizer.json",
    "chat_template.jinja", "tokenizer.model", "added_tokens.json",
)  # fmt: skip
#: Files that are downloaded in addition with ``--weights``.
WEIGHT_FILE_PATTERNS = ("*.safetensors", "*.safetensors.index.json", "config.json", "generation_config.json")
#: Errors from huggingface_hub are truncated to this length.
MAX_ERROR_CHARS = 300
#: Advice for each HTTP error status.
HTTP_STATUS_HINTS = {
    401: "Hugging Face rejected your token; log in with `hf auth login`, or fix HF_TOKEN",
    403: (
        "your token lacks read access; at https://huggingface.co/settings/tokens, allow the token to read public "
        "gated repositories, or log in with a token that has full read access"
    ),
    404: "the repository does not exist or lacks a required file; copy the name from its page",
}


def parse_model_name(argument: str) -> str:
    """Return the repository ID for a model's name or Hugging Face URL."""
    address = HUB_URL_PATTERN.match(argument.strip())
    if address is None:
        return argument.strip().rstrip("/")

    name, branch = address.groups()
    if name.startswith("datasets/"):
        raise UsageError(
            f"{argument} is a dataset; download it with `hf download`, then import its files with `assets --text`"
        )
    if branch not in (None, "main"):
        raise UsageError(f"{argument} specifies a branch, but only main can be downloaded; remove the branch name")
    return name


def reject_stale_weights(model: str, files: set[str], folder: Path) -> None:
    stale = {file.name for file in folder.glob("*.safetensors")} - files
    if stale:
        raise UsageError(
            f"{folder} contains {min(stale)}, which is not part of {model} and could be loaded instead of its "
            "weights: move that file or the folder away, and run the command again"
        )


def download_model(model: str, assets: Path, *, weights: bool) -> Path:
    """Download a model's tokenizer, and optionally its weights, and return their folder.

    If the Hub is unreachable, a complete folder of unknown origin is returned with a warning.
    """
    folder = model_folder_path(assets, model)
    with translate_hub_errors(model):
        files = list_repo_files(model)
        if files is not None and (missing := missing_files_problem(model, files, folder, weights=weights)):
            raise UsageError(missing)

        existing = model_files(folder)
        if existing and not read_origin(folder):  # The folder may be another model's.
            if files is None:
                return use_unverified(model, folder, weights=weights)
            if not all(name in files and is_downloaded_from(model, folder, name) for name in existing):
                folder = qualified_folder(assets, model)
        if weights and files:
            reject_stale_weights(model, files, folder)
        try:
            download_files(model, files or (), folder, weights=weights)
        finally:  # A download that fails before its first file, as for a gated model, does not claim the folder.
            if model_files(folder):
                write_atomic(folder / ORIGIN_FILE, f"{model}\n")
    # huggingface_hub only logs a warning if it cannot list the repository's files.
    if not is_complete(folder, weights=weights):
        raise KitError(f"could not download {model} (see above); check HF_TOKEN and the network")
    return folder


def download_files(model: str, files: Iterable[str], folder: Path, *, weights: bool) -> None:
    """Download the tokenizer and any requested weights.

    ``files`` lists the repository's files, and is used only to skip duplicate weights in Mistral's own format.
    """
    from huggingface_hub import snapshot_download

    if weights:
        snapshot_download(model, allow_patterns=[HF_CONFIG_FILE], local_dir=folder)
        check_model_type(model, folder / HF_CONFIG_FILE)
    duplicates = ["*/*", *(["consolidated*"] if any(fnmatch(name, "model*.safetensors") for name in files) else [])]
    patterns = [*TOKENIZER_FILES, *(WEIGHT_FILE_PATTERNS if weights else ())]
    snapshot_download(model, allow_patterns=patterns, ignore_patterns=duplicates, local_dir=folder)


def model_files(folder: Path) -> set[str]:
    return {file.name for pattern in (*TOKENIZER_FILES, *WEIGHT_FILE_PATTERNS) for file in folder.glob(pattern)}


def is_complete(folder: Path, *, weights: bool) -> bool:
    return (folder / "tokenizer.json").is_file() and (has_safetensors(folder) or not weights)


def is_downloaded_from(model: str, folder: Path, name: str) -> bool:
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    record = folder / ".cache" / "huggingface" / "download" / f"{name}.metadata"  # Lines: commit, ETag, time.
    return record.is_file() and get_hf_file_metadata(hf_hub_url(model, name)).etag in record.read_text().split()


def use_unverified(model: str, folder: Path, *, weights: bool) -> Path:
    problem = f"Hugging Face is unreachable, so it is unknown whether {folder} contains {model} or another model"
    if not is_complete(folder, weights=weights):
        raise KitError(f"{problem}, and files are missing: check HF_TOKEN and the network, and run the command again")
    print(f"warning: {problem}", file=sys.stderr)
    return folder


def check_model_type(model: str, config: Path) -> None:
    try:
        values = json.loads(config.read_text(encoding="utf-8-sig"))
        if values.get("model_type") not in (None, *RECIPE_MODEL_TYPES):
            sizes_from_hf_config(values)
    except (OSError, json.JSONDecodeError):  # Reported later, when a run starts from this model.
        return
    except ValueError as error:
        raise UsageError(
            f"cannot train from {model}: {error}. To download only its tokenizer, omit --weights"
        ) from None


def list_repo_files(model: str) -> set[str] | None:
    """Return a repository's file names, or None if they are unavailable."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HFValidationError, RepositoryNotFoundError

    try:
        return {file.rfilename for file in HfApi().model_info(model, revision="main").siblings or ()} or None
    except (HFValidationError, RepositoryNotFoundError):
        raise
    except Exception:  # Raised by huggingface_hub or its HTTP client.
        return None


def missing_files_problem(model: str, files: Collection[str], folder: Path, *, weights: bool) -> str | None:
    has_weights = any(name.endswith(".safetensors") and "/" not in name for name in files)
    if any(name.endswith(".gguf") for name in files) and not has_weights:
        return f"{model} has only GGUF weights, which are not supported; use the model that they were converted from"
    if "tokenizer.json" not in files:
        hint = tokenizer_conversion_hint(files, model, folder) or "it has no tokenizer; use another model's tokenizer"
        return f"{model} has no tokenizer.json: {hint}"
    if weights and not has_weights:
        return (
            f"{model} has no safetensors weights; choose another model, or load it with transformers and "
            f'save it with save_pretrained("{folder}")'
        )
    return None


def download_c4_shard(file: str, folder: Path) -> Path:
    from huggingface_hub import hf_hub_download

    with translate_hub_errors("allenai/c4"):
        return Path(hf_hub_download("allenai/c4", file, repo_type="dataset", local_dir=folder))


@contextlib.contextmanager
def translate_hub_errors(repository: str) -> Iterator[None]:
    """Convert download errors to a one-line KitError with advice."""
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError

    try:
        yield
    except (KitError, PermissionError):  # A PermissionError is local: the folder belongs to another user.
        raise
    except HFValidationError as error:
        raise UsageError(
            f"{repository} is not a valid Hugging Face name; expected a name such as openai-community/gpt2"
        ) from error
    except GatedRepoError as error:
        raise UsageError(
            f"{repository} is gated: accept its licence at https://huggingface.co/{repository}, wait for the "
            "approval, and log in with `hf auth login` (or set HF_TOKEN)"
        ) from error
    except RepositoryNotFoundError as error:
        raise UsageError(
            f"{repository} does not exist on Hugging Face or is private. Copy the name from its page or, for a "
            "private repository, log in with `hf auth login` (or set HF_TOKEN)"
        ) from error
    except Exception as error:  # Raised by huggingface_hub or its HTTP client.
        causes = list(_cause_chain(error))
        cause = causes[-1]  # huggingface_hub reports most errors as connection failures.
        if full_disk := _full_disk_error(cause):
            raise KitError(
                f"could not download {repository}: {full_disk}. Free some space, or make outputs/assets a symlink to "
                "a larger disk, and run the command again; finished files are kept"
            ) from error
        status = getattr(getattr(cause, "response", None), "status_code", 0)
        if status in HTTP_STATUS_HINTS:
            raise UsageError(f"could not download {repository}: {HTTP_STATUS_HINTS[status]}") from error
        is_temporary = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        if HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR and not is_temporary:
            explanation = next(filter(None, (getattr(each, "server_message", "") for each in causes)), str(cause))
            raise KitError(
                f"could not download {repository}: Hugging Face refused with HTTP {status}: {_one_line(explanation)}. "
                "Resolve that and run the command again; finished files are kept"
            ) from error
        problem = _one_line(f"{type(cause).__name__}: {cause}")
        if "CERTIFICATE_VERIFY_FAILED" in str(cause):
            remedy = "Set SSL_CERT_FILE to your site's certificate bundle"
            raise KitError(f"could not download {repository}: {problem}. {remedy}") from error
        raise KitError(
            f"could not download {repository}: {problem}. Wait a few minutes and run the command again on a machine "
            "that has internet access and shares this folder; finished files are kept"
        ) from error


def _cause_chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__


def _one_line(message: str) -> str:
    """Shorten a message from the server or the client, which may quote a token or a signed URL."""
    return " ".join(redact_secrets(message).split())[:MAX_ERROR_CHARS].rstrip(".")


def _full_disk_error(error: BaseException) -> str:
    """Describe a full disk or quota. hf_xet has the error number only in its text."""
    for number in (errno.ENOSPC, errno.EDQUOT):
        if getattr(error, "errno", None) == number or f"(os error {number})" in str(error):
            return os.strerror(number)
    return ""
