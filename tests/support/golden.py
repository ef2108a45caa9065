"""Compare text with a golden file."""

from __future__ import annotations

import os
from pathlib import Path


def assert_matches_golden(path: Path, text: str) -> None:
    """Compare ``text`` with the golden file. With REWRITE_GOLDEN=1, overwrite the file first."""
    if os.environ.get("REWRITE_GOLDEN") == "1":
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert text == path.read_text(), f"{path} differs; set REWRITE_GOLDEN=1 to update it"
