"""Store copies of the user's Python modules in the run. `launcher/config/copy_finder.py` imports them."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from launcher.common.files import create_once, exists_in_listing
from launcher.common.logs import ignore_errors
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest
from launcher.run.run_code import require_ownership


class ModuleCopy(NamedTuple):
    path: str
    source: bytes


def store_modules(run: RunDir, paths: Mapping[str, str]) -> None:
    """Copy the modules with these names and paths, unless the run has them. They may contain secrets."""
    for name in paths.keys() - stored_modules(run):
        _write_module(run, name, ModuleCopy(paths[name], Path(paths[name]).read_bytes()))


def inherit_modules(run: RunDir, earlier: RunDir) -> None:
    """Give a new run the copies of the run that it resumes or replays."""
    for name in stored_modules(earlier):
        require_ownership(earlier.modules)
        _write_module(run, name, read_module(earlier, name))


def _write_module(run: RunDir, name: str, copy: ModuleCopy) -> None:
    run.modules.mkdir(0o700, parents=True, exist_ok=True)
    stored = {"path": copy.path, "source": copy.source.decode(errors="surrogateescape")}
    create_once(run.module_copy(name), json.dumps(stored), mode=0o600)


def stored_modules(run: RunDir) -> set[str]:
    if not exists_in_listing(run.modules):
        return set()
    return {file.removesuffix(".json") for file in os.listdir(run.modules) if file.endswith(".json")}


def read_module(run: RunDir, name: str) -> ModuleCopy:
    copy = json.loads(run.module_copy(name).read_text())
    return ModuleCopy(copy["path"], copy["source"].encode(errors="surrogateescape"))


def find_edited_modules(run: RunDir, env: Mapping[str, str]) -> list[str]:
    """Return the names of the run's modules for which a shell with ``env`` would import other code here."""
    folders = [os.curdir, *env.get("PYTHONPATH", "").split(os.pathsep)]
    edited = []
    for name in sorted(stored_modules(run)):
        copy = read_module(run, name)
        stem = name.replace(".", "/")
        files = [Path(folder, file) for folder in folders for file in (f"{stem}/__init__.py", f"{stem}.py")]
        current = next(filter(os.path.isfile, [*files, Path(copy.path)]), None)
        if current and current.read_bytes() != copy.source:
            edited.append(name)
    return edited


def find_edited_files(run: RunDir, manifest: Manifest) -> list[str] | None:
    """Return the user's modules and script that differ from the run's copies, or None if the run has no copies."""
    copies = [read_module(run, name) for name in sorted(stored_modules(run))]
    if exists_in_listing(run.python_script):
        copies.append(ModuleCopy(manifest.script, run.python_script.read_bytes()))
    edited = []
    for copy in copies:
        with ignore_errors(OSError):  # The file may have been temporary, or exist only in an image.
            if Path(copy.path).read_bytes() != copy.source:
                edited.append(copy.path)
    return edited if copies else None
