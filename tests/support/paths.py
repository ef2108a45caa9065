"""Paths in the repository, and a directory name that needs quoting."""

from __future__ import annotations

from pathlib import Path

FIXTURES = Path(__file__).parents[1] / "fixtures"
REPOSITORY = Path(__file__).parents[2]
#: The name of a folder that breaks whatever forgets to quote it.
HOSTILE = 'it\'s a "test" $(touch oops) ü\nwith a newline'
