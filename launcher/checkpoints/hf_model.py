"""A published model: a folder of Hugging Face, from which a training begins.

Its weights are in safetensors: one file, or several with an index. Only the heads of these files are read here. Its
sizes are in ``config.json``, and have the names of ``[model.sizes]`` here.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from launcher.common.errors import LAUNCHER

#: Types of numbers in safetensors that can be read, and what torch calls them.
TORCH_DTYPES = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}
#: Bytes of each number.
DTYPE_BYTES = {"F32": 4, "BF16": 2, "F16": 2}
HF_CONFIG_FILE = "config.json"
ADAPTER_CONFIG_FILE = "adapter_config.json"
SINGLE_WEIGHTS_FILE = "model.safetensors"
WEIGHTS_INDEX_FILE = "model.safetensors.index.json"
#: File in which `launcher assets` records the Hugging Face repository that a folder was downloaded from.
ORIGIN_FILE = ".hub-model"
#: Longest head of a file that is taken for one.
MAX_HEADER_BYTES = 100_000_000
#: Bytes that are read at once to compare two weights.
COMPARE_BLOCK_BYTES = 1 << 24
#: The first and the last layer.
EMBEDDINGS_KEY, LM_HEAD_KEY = "model.embed_tokens.weight", "lm_head.weight"
#: What stands within names after compilation, FSDP, checkpointing of activations, and PEFT.
WRAPPER_PATTERN = re.compile(r"\b(?:_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module|base_layer)\.")
#: The weights of a Llama. Other trainers have names of their own before that, such as `module` of DDP.
LLAMA_KEY_PATTERN = re.compile(r"(?:^|\.)(?:(lm_head\..+)|((?:embed_tokens|norm|layers\.\d+)\..+))$")
#: Frequencies of its positions, which are calculated.
ROPE_BUFFER_SUFFIX = ".rotary_emb.inv_freq"
#: What ``config.json`` calls the sizes of a Llama, by their names in ``[model.sizes]``.
HF_SIZE_KEYS = {
    "dim": "hidden_size",
    "hidden_dim": "intermediate_size",
    "n_layers": "num_hidden_layers",
    "n_heads": "num_attention_heads",
    "n_kv_heads": "num_key_value_heads",
    "vocab_size": "vocab_size",
    "norm_eps": "rms_norm_eps",
    "tied_embeddings": "tie_word_embeddings",
}
#: Names of the sizes by which positions are scaled. Without that, they have no meaning.
HF_ROPE_SCALING_KEYS = {
    "rope_factor": "factor",
    "rope_low_freq_factor": "low_freq_factor",
    "rope_high_freq_factor": "high_freq_factor",
    "rope_original_length": "original_max_position_embeddings",
}

#: Types of models with which a recipe can begin, besides Llamas.
RECIPE_MODEL_TYPES = ("qwen3", "qwen3_moe", "deepseek_v3", "gpt_oss")
#: The address of a model in a browser: its name with that of its owner, and the branch.
HUB_URL_PATTERN = re.compile(
    r"(?:https?://[^/]+/|(?:www\.)?(?:huggingface\.co|hf\.co)/)([^/?#]+(?:/[^/?#]+)?)"
    r"(?:/(?:tree|blob|resolve|raw|commits?)/([^/?#]+))?"
)

Sizes = Mapping[str, Any]
Shapes = Mapping[str, Sequence[int]]


class TensorEntry(NamedTuple):
    """What the head of a file says of one weight."""

    file: Path
    shape: tuple[int, ...]
    dtype: str
    """Of its numbers: one of TYPES."""
    offset: int
    """Its first byte in the file."""


def has_safetensors(folder: str | Path) -> bool:
    """Whether a folder has weights in safetensors. A checkpoint of this kit has none."""
    return any(Path(folder).glob("*.safetensors"))


def parse_hub_repo_id(named: str | Path) -> str:
    """The name of the model on Hugging Face that somebody has typed in place of a folder; empty: it is none."""
    if address := HUB_URL_PATTERN.match(str(named)):
        return address[1]
    owner, _, name = str(named).partition("/")
    return f"{owner}/{name}" if name and "/" not in name and not Path(owner or "/").exists() else ""


def read_origin(folder: Path) -> str:
    """Return the repository that a folder was downloaded from, or "" if none is recorded."""
    try:
        return (folder / ORIGIN_FILE).read_text().strip()
    except (FileNotFoundError, NotADirectoryError):
        return ""


def qualified_folder(assets: Path, model: str) -> Path:
    """Return the folder for a model whose short name is taken. Repository names cannot contain ``--``."""
    owner, _, name = model.rpartition("/")
    return assets / f"{owner or 'hub'}--{name}"


def download_folder(assets: Path, model: str) -> Path:
    """Return the folder for a Hugging Face model: ``NAME``, or ``OWNER--NAME`` if another model uses ``NAME``."""
    short, qualified = assets / model.rpartition("/")[2], qualified_folder(assets, model)
    is_taken = read_origin(short).lower() not in ("", model.lower())  # The Hub ignores case.
    return qualified if is_taken or qualified.exists() else short


def weights_path_hint(named: str) -> str:
    """What to do about something that was named in place of a folder with weights; empty: it may be such a folder."""
    path, name = Path(named), parse_hub_repo_id(named)
    place = download_folder(Path("outputs/assets"), name) if name else Path("outputs/assets", path.name)
    get = f"`{LAUNCHER} assets --model {name or 'OWNER/NAME'} --weights`"
    if not path.exists() and has_safetensors(place):
        return f"there is no folder {named}: take --from {place}"
    if name:
        return f"there is no folder {named}. For the model on Hugging Face: {get}, and then --from {place}"
    if path.suffix.lower() == ".gguf" or (any(path.glob("*.gguf")) and not has_safetensors(path)):
        return f"{named} is GGUF, which cannot be read: take the original model, in safetensors, by {get}"
    if path.is_file():
        return f"{named} is a file: name its folder, --from {path.parent}"
    cached = next(path.glob("snapshots/*/*.safetensors"), None)
    return f"{named} is a cache of Hugging Face: its model is --from {cached.parent}" if cached else ""


def read_tensor_entries(folder: Path) -> dict[str, TensorEntry]:
    """Where each weight of a Llama is, by the names of the library transformers, which ignores others, too. Raises
    ValueError if a file is missing or not whole, or has numbers of another type."""
    by_name: dict[str, TensorEntry] = {}
    if (folder / ADAPTER_CONFIG_FILE).is_file():  # the library transformers would apply them
        raise ValueError(
            f"it also has adapters of PEFT: merge them first (merge_and_unload), or remove {ADAPTER_CONFIG_FILE}"
        )
    for file in _weight_files(folder):
        for written, about in _read_header(file).items():
            if ".lora_" in written:
                raise ValueError(
                    f"{file} has adapters of PEFT: merge them first (merge_and_unload), and save the whole model"
                )
            name = canonical_key(written)
            if not name:
                continue
            if name in by_name:
                raise ValueError(f"{folder} has several weights for {name}, such as {written}: save one model alone")
            if about["dtype"] not in TORCH_DTYPES:
                raise ValueError(
                    f"{file} has numbers of type {about['dtype']}, and only {', '.join(TORCH_DTYPES)} can be read: if the "
                    "model is quantized, take the original"
                )
            by_name[name] = TensorEntry(file, tuple(about["shape"]), about["dtype"], about["start"])

    has_one = LM_HEAD_KEY in by_name and EMBEDDINGS_KEY not in by_name
    if has_one and _read_json(folder / HF_CONFIG_FILE).get(
        "tie_word_embeddings"
    ):  # of two equal weights, one was saved
        by_name[EMBEDDINGS_KEY] = by_name[LM_HEAD_KEY]
    return by_name


def has_untied_head(folder: Path) -> bool:
    """Whether the last layer has other weights than the embeddings. Some trainers leave such files, and a
    ``config.json`` that says something else. Raises ValueError as `weights` does."""
    by_name = read_tensor_entries(folder)
    return LM_HEAD_KEY in by_name and not _tensors_equal(
        by_name[LM_HEAD_KEY], by_name.get(EMBEDDINGS_KEY, by_name[LM_HEAD_KEY])
    )


def _tensors_equal(one: TensorEntry, other: TensorEntry) -> bool:
    if one == other:
        return True
    if (one.dtype, one.shape) != (other.dtype, other.shape):
        return False
    left = math.prod(one.shape) * DTYPE_BYTES[one.dtype]
    with one.file.open("rb") as first, other.file.open("rb") as second:
        first.seek(one.offset)
        second.seek(other.offset)
        while left > 0:
            size = min(left, COMPARE_BLOCK_BYTES)
            if first.read(size) != second.read(size):
                return False
            left -= size
    return True


def canonical_key(written: str) -> str:
    """What the library transformers calls a weight that another trainer has saved; empty if it is none of a Llama."""
    match = LLAMA_KEY_PATTERN.search(WRAPPER_PATTERN.sub("", written))
    if match is None or written.endswith(ROPE_BUFFER_SUFFIX):
        return ""
    head, other = match.groups()
    return head or f"model.{other}"


def _weight_files(folder: Path) -> list[Path]:
    """The files with the weights."""
    files = sorted(folder.glob("*.safetensors"))
    if (
        folder / SINGLE_WEIGHTS_FILE
    ).is_file():  # beside it, transformers leaves the index of an earlier save, and ignores it
        files = [folder / SINGLE_WEIGHTS_FILE]
    elif (folder / WEIGHTS_INDEX_FILE).is_file():
        names = _read_json(folder / WEIGHTS_INDEX_FILE).get("weight_map")
        if not isinstance(names, dict):
            raise ValueError(f"{folder / WEIGHTS_INDEX_FILE} has no weight_map: download it again")
        files = sorted({folder / str(name) for name in names.values()})
    if not files:
        raise ValueError(f"there is no *.safetensors in {folder}")
    return files


def _read_header(file: Path) -> dict[str, Any]:
    """What a file of safetensors says of its weights."""
    try:
        with file.open("rb") as opened:
            start = opened.read(8)
            if start == b"version ":
                raise ValueError("it is a pointer of Git LFS")
            (length,) = struct.unpack("<Q", start)
            if length > MAX_HEADER_BYTES:
                raise ValueError("it has no head")
            head: dict[str, Any] = json.loads(opened.read(length))

        head.pop("__metadata__", None)
        for about in head.values():
            about["start"] = 8 + length + about["data_offsets"][0]
        needed = 8 + length + max(about["data_offsets"][1] for about in head.values())
        if (size := file.stat().st_size) != needed:
            raise ValueError(f"it has {size} bytes, not {needed}")
    except FileNotFoundError:
        raise ValueError(f"{file} is missing: download the model again") from None
    except (OSError, ValueError, struct.error, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{file} is not whole ({error}): download it again") from error
    return head


def _read_json(file: Path) -> dict[str, Any]:
    try:
        content = json.loads(file.read_text(encoding="utf-8-sig"))
        if not isinstance(content, dict):
            raise ValueError("no JSON object")
    except (OSError, ValueError) as error:
        raise ValueError(f"{file} cannot be read ({error}): download it again") from error
    return content


def compatibility_problem(folder: Path, sizes: Sizes, needed: Shapes) -> str:
    """Why a Llama cannot begin with the weights in a folder; empty if it can. ``needed`` has the shapes of its weights,
    by the names of the library transformers."""
    try:
        config = dict(sizes_from_hf_config(_read_json(folder / HF_CONFIG_FILE)))
        by_name = read_tensor_entries(folder)
        if has_untied_head(folder):
            config["tied_embeddings"] = False

        ignored = HF_ROPE_SCALING_KEYS if sizes["rope_factor"] == config["rope_factor"] == 1 else ()
        different = {name: value for name, value in config.items() if name not in ignored and sizes[name] != value}
        if not different:
            check_shapes(by_name, needed)
            return ""
    except ValueError as error:
        return f"the weights in {folder} cannot be used: {error}"

    what = ", ".join(f"{name} {value} and not {sizes[name]}" for name, value in different.items())
    table = ", ".join(f"{name} = {str(value).lower()}" for name, value in different.items())
    return (
        f"the model in {folder} has other sizes than the configuration: {what}. Choose its config file in configs/, "
        f"or write under [model.sizes]: {table}"
    )


def check_shapes(by_name: Mapping[str, TensorEntry], needed: Shapes) -> None:
    """Raise a ValueError if there are weights that a model has not, or if some are missing."""
    for name, shape in needed.items():
        if name not in by_name:
            raise ValueError(f"{name} is missing")
        if by_name[name].shape != tuple(shape):
            raise ValueError(f"{name} has the shape {by_name[name].shape}, and not {tuple(shape)}")
    if others := by_name.keys() - needed.keys() - {LM_HEAD_KEY}:
        raise ValueError(f"there is {min(others)}, which torchtitan's model has not")


def sizes_from_hf_config(config: Mapping[str, Any]) -> Sizes:
    """The sizes of a Llama, as its ``config.json`` says them. Raises ValueError if it is no Llama, or one that
    torchtitan cannot compute."""
    if config.get("model_type") != "llama":
        raise ValueError(f"it is of type {config.get('model_type')}, and only Llamas can be read")
    for name in ("attention_bias", "mlp_bias"):
        if config.get(name):
            raise ValueError(f"it has {name}, which torchtitan's Llama has not")
    if config.get("hidden_act", "silu") != "silu":
        raise ValueError(f"its activation is {config['hidden_act']}, and that of torchtitan's Llama is silu")

    try:
        return _llama_sizes(config)
    except KeyError as missing:
        raise ValueError(f"its config.json has no {missing.args[0]}") from None
    except (TypeError, AttributeError, ZeroDivisionError) as error:
        raise ValueError(f"its config.json has a size that is no number above 0 ({error})") from None


def _llama_sizes(config: Mapping[str, Any]) -> Sizes:
    """Sizes of a model whose ``config.json`` is known to be of a Llama. Raises KeyError if a size is missing, and
    ValueError if torchtitan cannot compute its heads or its positions."""
    heads = config["num_attention_heads"]
    width = config["hidden_size"] // heads
    if (config.get("head_dim") or width) != width:
        raise ValueError(f"its heads have a width of {config['head_dim']}, and torchtitan's Llama has {width}")

    # Since version 5, transformers writes all of it under one name.
    rope = config.get("rope_parameters") or {
        **(config.get("rope_scaling") or {}),
        "rope_theta": config.get("rope_theta"),
    }
    scaling = rope.get("rope_type", rope.get("type", "default"))
    if scaling not in ("default", "llama3"):
        raise ValueError(f"its positions are scaled in the way {scaling}, and torchtitan's Llama knows only llama3")

    usual = {"num_key_value_heads": heads, "rms_norm_eps": 1e-6, "tie_word_embeddings": False}
    known = usual | {name: value for name, value in config.items() if value is not None}
    scaled = (
        {name: rope[hf_name] for name, hf_name in HF_ROPE_SCALING_KEYS.items()}
        if scaling == "llama3"
        else {"rope_factor": 1.0}
    )
    return {
        **{name: known[hf_name] for name, hf_name in HF_SIZE_KEYS.items()},
        **scaled,
        "rope_theta": rope.get("rope_theta") or 10000.0,
    }


def hf_config_from_sizes(sizes: Sizes) -> dict[str, Any]:
    """What ``config.json`` says of a Llama with these sizes, for `sizes_from_hf_config` and for the library transformers."""
    scaling = {"rope_type": "llama3", **{hf_name: sizes[name] for name, hf_name in HF_ROPE_SCALING_KEYS.items()}}
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        **{hf_name: sizes[name] for name, hf_name in HF_SIZE_KEYS.items()},
        "rope_theta": sizes["rope_theta"],
        "rope_scaling": None if sizes["rope_factor"] == 1 else scaling,
    }
