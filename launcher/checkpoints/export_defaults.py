"""The transformers settings that an exported model inherits from its data and from the models that it started from."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

#: The files of a Hugging Face model that contain such settings, in order of precedence.
GENERATION_CONFIG_FILE = "generation_config.json"
MODEL_CONFIG_FILE = "config.json"
#: The key in ``config.json`` that names the exported run and step. It omits the path, because exports get published.
SOURCE_KEY = "exported_from"


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportDefaults:
    """Resolved at submission, so that an export needs no earlier run. The field names are stored as JSON keys."""

    context_length: int = 0
    """The longest context that any earlier model or run had."""
    eos_token_ids: Sequence[int] = ()
    """The stop tokens of the initial model. A chat model also has an end-of-turn token."""
    pad_token_id: int | None = None
    generation_config: Mapping[str, Any] | None = None
    boundary_token_ids: Sequence[int | None] | None = None
    """The BOS and EOS IDs that the import added to the training documents, if it recorded them."""
    missing_model: str = ""
    """The path of an initial model whose settings were missing or unreadable."""

    @classmethod
    def from_model(cls, folder: Path) -> ExportDefaults:
        """Read the settings of the Hugging Face model in ``folder``, if any."""
        defaults = cls()
        for name in (GENERATION_CONFIG_FILE, MODEL_CONFIG_FILE):
            if (folder / name).is_file():
                settings = json.loads((folder / name).read_text(encoding="utf-8-sig"))
                eos = settings.get("eos_token_id")
                if eos is None:
                    eos = []
                elif not isinstance(eos, list):
                    eos = [eos]
                in_file = cls(
                    context_length=settings.get("max_position_embeddings") or 0,
                    eos_token_ids=eos,
                    pad_token_id=settings.get("pad_token_id"),
                    generation_config=settings if name == GENERATION_CONFIG_FILE else None,
                )
                defaults = defaults.merge(in_file)
        return defaults

    def merge(self, earlier: ExportDefaults) -> ExportDefaults:
        """Complete these settings with an earlier model's, but not with its data's."""
        return replace(
            self,
            context_length=max(self.context_length, earlier.context_length),
            eos_token_ids=list(dict.fromkeys([*self.eos_token_ids, *earlier.eos_token_ids])),
            pad_token_id=earlier.pad_token_id if self.pad_token_id is None else self.pad_token_id,
            generation_config=self.generation_config or earlier.generation_config,
            missing_model=self.missing_model or earlier.missing_model,
        )
