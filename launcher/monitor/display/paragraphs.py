"""Wrap labelled text for the status screen."""

from __future__ import annotations

from rich.text import Text

from launcher.common.formatting import sanitize_text, wrap_text


def render_paragraph(label: str, style: str, text: str, width: int, max_lines: int | None = None) -> list[Text]:
    """Wrap a styled label and the text that follows it, with a hanging indent."""
    lines = [Text(line) for line in wrap_text(sanitize_text(label + text), width, max_lines, indent="  ")]
    lines[0].stylize(style, 0, len(label))
    return lines
