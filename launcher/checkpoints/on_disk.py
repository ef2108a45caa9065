"""Checkpoints of this kit and of torchtitan's own trainer: which a folder has, and whether they are whole, as far as
names and sizes tell.

A checkpoint is a file ``.metadata`` (a pickle, with the name and the place of each tensor) and the files that it names.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from launcher.common.files import exists_in_listing

METADATA_FILE = ".metadata"
#: Bytes of the state of a parameter: its weight and two moments of the optimizer, 4 for each.
STATE_BYTES_PER_PARAMETER = 12
#: The last layer, as this kit and torchtitan name it. It is missing if it has the weights of the embeddings.
LM_HEAD_KEYS = {"model.output.weight", "output.weight"}
#: What names of tensors begin with: those of this kit, and of torchtitan's own trainer.
BUILTIN_KEY_PREFIX, TORCHTITAN_KEY_PREFIX = "model.", "layers."
#: A file in a checkpoint with which another run begins: so it is not removed.
PIN_MARKER = ".needed"


def list_checkpoints(folder: Path) -> list[tuple[int, Path]]:
    """Step and folder of each complete checkpoint, by step.

    A checkpoint gets its name when every rank has written its part.
    """
    names = os.listdir(folder) if folder.is_dir() else []
    steps = sorted(int(name[5:]) for name in names if re.fullmatch(r"step-\d+", name))
    return [(step, folder / f"step-{step}") for step in steps]


def pin_checkpoint(checkpoint: Path) -> None:
    """Have a checkpoint stay, because another run begins with it: the one that has saved it may still train."""
    with contextlib.suppress(OSError):  # it may be of another user
        (checkpoint / PIN_MARKER).touch()


def removable_checkpoints(folder: Path, keep: int, keep_every: int) -> Iterator[tuple[int, Path]]:
    """Step and folder of the checkpoints that may be removed. The newest ``keep`` stay (0: all), and so do one every
    ``keep_every`` steps (0: none) and those with which another run begins."""
    for step, path in list_checkpoints(folder)[:-keep] if keep else []:
        is_milestone = keep_every and step % keep_every == 0
        if not (is_milestone or exists_in_listing(path / PIN_MARKER)):
            yield step, path


class _PickleStub:
    """Stands for every object in the pickle, so that it needs no torch, and runs no code of the file."""

    def __new__(cls, *args: Any) -> _PickleStub:
        return super().__new__(cls)

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, dict):
            vars(self).update(state)

    def __setitem__(self, key: Any, value: Any) -> None:
        pass

    def append(self, value: Any) -> None:
        pass


class _MetadataStubUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type[_PickleStub]:
        return _PickleStub


def checkpoint_problem(folder: Path) -> str:
    """Why no checkpoint of this kit can be read from a folder; empty if all its parts are there. Raises OSError if the
    disk cannot tell."""
    if not folder.is_dir():
        return f"there is no folder {folder}"
    if not (folder / METADATA_FILE).is_file():
        return _describe_non_checkpoint(folder)

    try:
        tensors, files = _read_metadata(folder / METADATA_FILE)
    except OSError:  # that may be over soon, and is no damage
        raise
    except Exception:  # a pickle that is damaged can fail in any way
        return f"{folder / METADATA_FILE} is damaged"
    if not any(name.startswith((BUILTIN_KEY_PREFIX, TORCHTITAN_KEY_PREFIX)) for name in tensors):
        return f"{folder} is a checkpoint of another trainer, and only those of this kit and of torchtitan are read"

    for name, size in sorted(files.items()):
        file = folder / name
        if not file.is_file():
            return f"{folder} is damaged: its part {name} is missing"
        if (actual_size := file.stat().st_size) < size:
            return f"{folder} is damaged: its part {name} has {actual_size} bytes, and not {size}"
    return ""


def has_untied_head(folder: Path) -> bool:
    """Whether the last layer has other weights than the embeddings. Raises ValueError if no checkpoint of this kit can
    be read there."""
    if why := checkpoint_problem(folder):
        raise ValueError(why)
    tensors, _ = _read_metadata(folder / METADATA_FILE)
    return bool(LM_HEAD_KEYS & tensors)


def is_torchtitan_checkpoint(folder: Path) -> bool:
    """Whether torchtitan's own trainer has saved a checkpoint, without this kit."""
    return not checkpoint_problem(folder) and any(
        name.startswith(TORCHTITAN_KEY_PREFIX) for name in _read_metadata(folder / METADATA_FILE)[0]
    )


def has_optimizer_state(folder: Path) -> bool:
    """Whether a training can go on from a checkpoint that is whole. The last one of torchtitan usually has only
    weights."""
    return any(name.startswith("optimizer.") for name in _read_metadata(folder / METADATA_FILE)[0])


def _read_metadata(metadata: Path) -> tuple[set[str], Mapping[str, int]]:
    """Names of the tensors of a checkpoint, and the least size of each file that has some of them."""
    with metadata.open("rb") as file:
        content = vars(_MetadataStubUnpickler(file).load())

    sizes = Counter[str]()
    for part in map(vars, content["storage_data"].values()):
        name = part["relative_path"]
        sizes[name] = max(sizes[name], part["offset"] + part["length"])
    return set(content["state_dict_metadata"]), sizes


def _describe_non_checkpoint(folder: Path) -> str:
    """What a folder is that has no checkpoint."""
    for place in (folder, folder / "checkpoint"):
        if steps := [path for _, path in list_checkpoints(place)]:
            return f"{folder} has several checkpoints: choose one, such as {steps[-1]}"
    if any(folder.glob("pytorch_model*.bin")):
        return f"{folder} is a model of Hugging Face in an old format: save it as *.safetensors"
    if any(folder.glob("*.distcp")):
        return (
            f"{folder} is not whole: its file {METADATA_FILE} is missing. `cp {folder.name}/*` leaves it out: copy the "
            "whole folder"
        )
    return f"there are no weights in {folder}: name a folder with *.safetensors, or a checkpoint of a run (…/step-N)"


def latest_intact_checkpoint(folder: Path) -> tuple[Path | None, list[str]]:
    """The newest checkpoint of a run that is whole, and what is wrong with those after it."""
    problems: list[str] = []
    for _, path in reversed(list_checkpoints(folder)):
        if not (damage := checkpoint_problem(path)):
            return path, problems
        problems.append(damage)
    return None, problems
