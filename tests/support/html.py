"""Extract the text of an HTML page."""

from __future__ import annotations

import re


def visible_text(html: str) -> str:
    """Return the text of a page, without its styles and charts."""
    text = re.sub(r"<(style|svg).*?</\1>|<[^>]+>", " ", html, flags=re.DOTALL)
    return re.sub(r"\s+", " ", text)
