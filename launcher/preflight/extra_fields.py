"""Settings of this kit in torchtitan's configuration, beyond those of torchtitan itself.

They can be written in the config file and as flags, as all others: ``[model.sizes]`` or ``--model.sizes.dim``.
"""

# Without `from __future__ import annotations`: torchtitan reads the types of these fields.

import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher.common import text_files
from launcher.preflight import field_errors


@dataclass
class ModelSizes:
    """Sizes of a Llama that differ from those of ``model.flavor``."""

    dim: int | None = None
    """Width of the model"""

    hidden_dim: int | None = None
    """Width inside the feed-forward layers"""

    n_layers: int | None = None
    n_heads: int | None = None
    n_kv_heads: int | None = None
    """Heads of keys and values"""

    vocab_size: int | None = None
    """How many tokens the model knows"""

    norm_eps: float | None = None
    rope_theta: float | None = None

    rope_factor: float | None = None
    """By which positions are scaled for long texts. 1: not at all"""

    rope_low_freq_factor: float | None = None
    rope_high_freq_factor: float | None = None

    rope_original_length: int | None = None
    """Sequence length before that scaling"""

    tied_embeddings: bool = False
    """Whether the last layer has the weights of the embeddings"""


@dataclass
class ExtraModelFields:
    sizes: ModelSizes = field(default_factory=ModelSizes)


@dataclass
class ExtraTrainingFields:
    phases: str = ""
    """Phases that are over. `submit --resume` writes this"""


@dataclass
class ExtraDebugFields:
    ordered_sums: bool = False
    """Whether FSDP adds gradients in the order of the ranks, and not in that of NCCL"""


@dataclass
class ExtraJobConfig:
    model: ExtraModelFields = field(default_factory=ExtraModelFields)
    training: ExtraTrainingFields = field(default_factory=ExtraTrainingFields)
    debug: ExtraDebugFields = field(default_factory=ExtraDebugFields)


def with_extra_fields(manager: type[Any]) -> type[Any]:
    """torchtitan's ``ConfigManager``, which then knows these settings, too."""

    class Manager(manager):  # type: ignore[misc]
        def _maybe_load_toml(self, args: list[str]) -> dict[str, Any] | None:
            # torchtitan takes only plain UTF-8.
            named = [arg.partition("=")[2] for arg in args if arg.startswith("--job.config_file=")]
            values: dict[str, Any] = tomllib.loads(text_files.read(Path(named[0]))) if named else {}
            training = values.get("training", {})
            if isinstance(datasets := training.get("dataset"), dict):  # a table [training.dataset]
                training["dataset"] = ",".join(f"{name}={weight}" for name, weight in datasets.items())
            validation = values.get("validation", {})
            if isinstance(sets := validation.get("dataset"), list):
                validation["dataset"] = ",".join(map(str, sets))
            return values or None

        def _maybe_add_custom_config(self, args: list[str], values: dict[str, Any] | None) -> type[Any]:
            config: type[Any] = super()._maybe_add_custom_config(args, values)
            known: type[Any] = self._merge_configs(config, ExtraJobConfig)
            field_errors.check_fields(known, values or {})
            self.known = known
            return known

    return Manager
