"""Import the user's modules as they were when the run started, so that an edit does not change a group that restarts.

The first process that imports a module stores it. Later imports use the original file while it is unchanged, and the
copy otherwise. ``__file__`` remains the original path, so that the module finds the files next to it.
"""

from __future__ import annotations

import contextlib
import linecache
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.files import exists_in_listing
from launcher.common.logs import ignore_errors
from launcher.config.user_code import is_user_file
from launcher.run.directory import RunDir
from launcher.run.module_copies import ModuleCopy, find_edited_modules, read_module, store_modules, stored_modules
from launcher.run.run_code import require_ownership


class CopyLoader(SourceFileLoader):
    """Loads a module from its copy instead of its file or bytecode."""

    def __init__(self, name: str, copy: ModuleCopy) -> None:
        super().__init__(name, copy.path)
        self.source = copy.source

    def get_code(self, fullname: str) -> CodeType:
        # Tracebacks, `inspect` and Triton read the source from this cache, which keeps an entry without a time.
        lines = decode_source(self.source).splitlines(keepends=True)
        linecache.cache[self.path] = (len(self.source), None, lines, self.path)
        return compile(self.source, self.path, "exec", dont_inherit=True)


class CopyFinder:
    """Stores each of the user's modules at its first import, and replaces one that has changed since."""

    def __init__(self, run: RunDir, *, is_read_only: bool = False) -> None:
        self._run = run
        self._is_read_only = is_read_only
        self._stored: set[str] = set()

    def refresh(self) -> None:
        """List the run's copies, to which other processes add."""
        if exists_in_listing(self._run.modules):
            require_ownership(self._run.modules)
        self._stored = stored_modules(self._run)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        finders = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        with absorb(f"use the run's copy of the module {name}", KitError, OSError, ValueError):
            return self._select_spec(name, spec)
        return spec  # The run's signature still rejects a changed module.

    def _select_spec(self, name: str, found: ModuleSpec | None) -> ModuleSpec | None:
        if found and found.origin and type(found.loader) is SourceFileLoader and is_user_file(found.origin):
            if name not in self._stored and self._is_read_only:
                return found
            if name not in self._stored:
                store_modules(self._run, {name: found.origin})
                self.refresh()
            copy = ModuleCopy(found.origin, read_module(self._run, name).source)
            return found if _is_unchanged(copy) else _spec_of_copy(name, copy)

        # A package without its __init__.py is found as a namespace package, which has no origin.
        is_missing = found is None or (found.origin is None and found.loader is None)
        if is_missing and name in self._stored:
            return _spec_of_copy(name, read_module(self._run, name))
        is_deleted_folder = found is None and any(each.startswith(f"{name}.") for each in self._stored)
        return ModuleSpec(name, None, is_package=True) if is_deleted_folder else found


def _is_unchanged(copy: ModuleCopy) -> bool:
    with ignore_errors(OSError):
        return Path(copy.path).read_bytes() == copy.source
    return False


def _spec_of_copy(name: str, copy: ModuleCopy) -> ModuleSpec | None:
    return spec_from_file_location(name, copy.path, loader=CopyLoader(name, copy))


def use_module_copies(signature_file: str) -> None:
    """Make this process import the user's modules through the run that has this signature file, if any."""
    if not signature_file:
        return
    inherited = [finder for finder in sys.meta_path if isinstance(finder, CopyFinder)]  # From the fork server.
    finder = inherited[0] if inherited else CopyFinder(RunDir(Path(signature_file).parents[1]))
    with absorb("use the run's copies of your modules", KitError, OSError):
        finder.refresh()
        if not inherited:
            sys.meta_path.insert(0, finder)


@contextlib.contextmanager
def importing_copies(folder: str) -> Iterator[None]:
    """Import the user's modules from the run in ``folder``, if any, during a block. That run is not changed.

    The process gets its own modules back afterwards, because it may go on to submit another experiment.
    """
    if not folder:
        yield
        return
    run = RunDir(Path(folder))
    finder = CopyFinder(run, is_read_only=True)
    finder.refresh()
    edited = {name: sys.modules.pop(name) for name in find_edited_modules(run, os.environ) if name in sys.modules}
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in stored_modules(run):
            if isinstance(getattr(sys.modules.get(name), "__loader__", None), CopyLoader):
                del sys.modules[name]
        sys.modules.update(edited)
