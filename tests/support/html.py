"""Extract the text of an HTML page."""

from __future__ import annotations

import re


def words(html: str) -> str:
    """What a person reads on the page, without the pictures."""
    text = re.sub(r"<(style|svg).*?</\1>|<[^>]+>", " ", html, flags=re.DOTALL)
    return re.sub(r"\s+", " ", text)
