"""Describe an error that the check before a submission has found."""

from __future__ import annotations

import traceback
from pathlib import Path

from launcher.config.user_code import describe_user_error

#: Directory of the `launcher` package, as tracebacks show it.
PACKAGE_DIR = f"{Path(__file__).parents[2]}/"


def format_config_error(error: BaseException) -> str:
    """Format an error as one line that blames the user's code, the kit's rules or torchtitan's."""
    if description := describe_user_error(error):
        return description
    message = " ".join(str(error).split()).removeprefix("error: ") or type(error).__name__
    if message.startswith("Optimizer ") and message.endswith(" not added."):
        message += " Set optimizer.name to Adam or AdamW."
    raised_in = traceback.extract_tb(error.__traceback__)[-1].filename
    return message if raised_in.startswith(PACKAGE_DIR) else f"torchtitan rejected the configuration: {message}"
