"""Let a process import the modules that a training configuration names from the working directory."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from launcher.common import import_paths, text_files
from launcher.common.startup import has_training_packages

#: A flag or TOML field that names a module other than the launcher's and torchtitan's: a custom import, a custom config
#: module, or a recipe (``module:function``).
MODULE_FIELD = re.compile(
    r"""(?x)
    (custom[_-](import|config[_-]module) | \bname(?=["'\s=]+[\w.]+:\w))
    ["'\s=]+ (?!launcher\.|torchtitan\.) \w
    """
)


def allow_user_modules(flags: Sequence[str]) -> None:
    """Add the working directory to ``sys.path`` if the run needs a user's module."""
    texts = [" ".join(flags)]
    for file in [flag.partition("=")[2] for flag in flags if flag.startswith("--job.config_file=")]:
        with contextlib.suppress(OSError, ValueError):  # The parser reports an unreadable file.
            texts += [line for line in text_files.read(Path(file)).splitlines() if not line.lstrip().startswith("#")]
    is_checkout = has_training_packages(os.curdir) and os.stat(os.curdir).st_uid == os.geteuid()
    if is_checkout or any(map(MODULE_FIELD.search, texts)):
        import_paths.add_working_directory()
