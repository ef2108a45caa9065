"""Paths in the repository, and a directory name that needs quoting."""

from __future__ import annotations

from pathlib import Path

FIXTURES = Path(__file__).parents[1] / "fixtures"
REPOSITORY = Path(__file__).parents[2]
#: A directory name that breaks any command that does not quote it.
HOSTILE_NAME = 'it\'s a "test" $(touch oops) ü\nwith a newline'
