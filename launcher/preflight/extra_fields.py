"""Fields that the launcher adds to torchtitan's configuration.

Like any other field, they can be set in the config file (``[model.sizes]``) or with a flag (``--model.sizes.dim``).
"""

# Do not add `from __future__ import annotations`: torchtitan reads these fields' types at run time.

import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher.common import text_files
from launcher.preflight import field_errors


@dataclass
class ModelSizes:
    """Overrides for the Llama dimensions that ``model.flavor`` defines."""

    dim: int | None = None
    """Model (embedding) dimension"""

    hidden_dim: int | None = None
    """Hidden dimension of the feed-forward layers"""

    n_layers: int | None = None
    n_heads: int | None = None
    n_kv_heads: int | None = None
    """Number of key/value heads"""

    vocab_size: int | None = None
    """Vocabulary size"""

    norm_eps: float | None = None
    rope_theta: float | None = None

    rope_factor: float | None = None
    """RoPE scaling factor for long contexts; 1 disables scaling"""

    rope_low_freq_factor: float | None = None
    rope_high_freq_factor: float | None = None

    rope_original_length: int | None = None
    """Sequence length before RoPE scaling"""

    tied_embeddings: bool = False
    """Whether the output layer shares its weights with the embeddings"""


@dataclass
class ExtraModelFields:
    """The fields that the launcher adds to torchtitan's ``[model]`` section."""

    sizes: ModelSizes = field(default_factory=ModelSizes)


@dataclass
class ExtraTrainingFields:
    """The fields that the launcher adds to torchtitan's ``[training]`` section."""

    phases: str = ""
    """Completed data phases; set by `submit --resume`"""


@dataclass
class ExtraDebugFields:
    """The fields that the launcher adds to torchtitan's ``[debug]`` section."""

    ordered_sums: bool = False
    """Whether FSDP sums gradients in rank order instead of NCCL's order"""


@dataclass
class ExtraJobConfig:
    """The sections with extra fields, which are merged into torchtitan's ``JobConfig``."""

    model: ExtraModelFields = field(default_factory=ExtraModelFields)
    training: ExtraTrainingFields = field(default_factory=ExtraTrainingFields)
    debug: ExtraDebugFields = field(default_factory=ExtraDebugFields)


def with_extra_fields(manager: type[Any]) -> type[Any]:
    """Return a subclass of torchtitan's ``ConfigManager`` that accepts the extra fields and validates the file."""

    class Manager(manager):  # type: ignore[misc]
        """A ``ConfigManager`` that accepts the extra fields and rejects unknown or mistyped ones in the file."""

        def _maybe_load_toml(self, args: list[str]) -> dict[str, Any] | None:
            """Parse the first ``--job.config_file=``, with datasets as strings, or return None if unset or empty."""
            # torchtitan's own loader accepts only plain UTF-8.
            paths = [arg.partition("=")[2] for arg in args if arg.startswith("--job.config_file=")]
            values: dict[str, Any] = tomllib.loads(text_files.read(Path(paths[0]))) if paths else {}
            training = values.get("training", {})
            if isinstance(datasets := training.get("dataset"), dict):  # A [training.dataset] table.
                training["dataset"] = ",".join(f"{name}={weight}" for name, weight in datasets.items())
            validation = values.get("validation", {})
            if isinstance(sets := validation.get("dataset"), list):
                validation["dataset"] = ",".join(map(str, sets))
            return values or None

        def _maybe_add_custom_config(self, args: list[str], values: dict[str, Any] | None) -> type[Any]:
            """Return the config class with the extra fields, or raise ConfigFieldsError if ``values`` is invalid.

            The class is also stored in ``self.known``, so that an error about a flag can be explained later.
            """
            config: type[Any] = super()._maybe_add_custom_config(args, values)
            merged: type[Any] = self._merge_configs(config, ExtraJobConfig)
            field_errors.check_fields(merged, values or {})
            self.known = merged
            return merged

    return Manager
