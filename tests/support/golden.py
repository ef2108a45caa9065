"""Compare text with a golden file."""

from __future__ import annotations

import os
from pathlib import Path


def golden(path: Path, text: str) -> None:
    """Compare with what is kept in ``path``; REWRITE_GOLDEN=1 keeps what there is now."""
    if os.environ.get("REWRITE_GOLDEN") == "1":
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert text == path.read_text(), f"{path} differs; REWRITE_GOLDEN=1 keeps the new one"
