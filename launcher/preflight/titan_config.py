"""A training configuration, as torchtitan 0.2.2 itself reads it.

Its package loads torch, which takes seconds. The part that reads configurations does not need it.
"""

from __future__ import annotations

import contextlib
import importlib.util
import io
import itertools
import re
import sys
import tomllib
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import is_dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from launcher.common import project_paths, text_files
from launcher.common.errors import UsageError
from launcher.common.output import strip_ansi
from launcher.preflight import field_errors, toml_errors
from launcher.preflight.extra_fields import with_extra_fields

#: Packages whose own code is left out: it loads torch.
STUBBED_PACKAGES = ("torchtitan", "torchtitan.config", "torchtitan.components", "torchtitan.components.ft")
#: Modules of torchtitan that were imported without them.
_cached_modules: dict[str, ModuleType] = {}


def load_toml(file: Path) -> dict[str, Any]:
    """What a config file itself says."""
    text = ""
    try:
        text = text_files.read(file)
        config = tomllib.loads(text)
    except FileNotFoundError:
        known = ", ".join(f"configs/{name}" for name in project_paths.list_files("configs", "*.toml"))
        raise UsageError(f"config file {file} does not exist; there are {known}") from None
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{file}, {toml_errors.explain(text, error)}") from None
    except (OSError, ValueError) as error:  # it is no text
        raise UsageError(f"config file {file} cannot be read: {error}") from error
    if alone := [name for name, part in config.items() if not isinstance(part, dict)]:
        raise UsageError(f"{file}: {alone[0]} is in no section, such as [training]")
    if lost := [
        f"{file}, line {toml_errors.field_line_number(text, name)}: {reason}"
        for name, reason in toml_errors.find_misescaped_paths(config)
    ]:
        raise UsageError("\n".join(lost))
    return config


def parse_job_config(file: Path, flags: Sequence[str]) -> Any:
    """torchtitan's ``JobConfig``, from a config file and flags that win over it."""
    output = io.StringIO()
    try:
        with _config_manager_without_torch() as manager, warnings.catch_warnings(), contextlib.redirect_stderr(output):
            warnings.simplefilter("error", UserWarning)  # the file has a value of the wrong type
            reader = with_extra_fields(manager)()
            return reader.parse_args([f"--job.config_file={file}", *flags])
    except SystemExit:
        raise UsageError(
            f"torchtitan refuses the flags: {_explain_flag_error(output.getvalue(), reader.known, flags)}"
        ) from None
    except ImportError as error:
        advice = "correct job.custom_config_module, or run `make setup`"
        raise UsageError(f"torchtitan's settings cannot be imported ({error}): {advice}") from error
    except field_errors.ConfigFieldsError as error:
        text = text_files.read(file)
        problems = []
        for name, words in error.problems.items():
            line = toml_errors.field_line_number(text, name)
            problems.append(f"{file}, line {line}: {words}" if line else f"{file}: {words}")
        raise UsageError("\n".join(problems)) from None
    except Exception as error:  # torchtitan has no errors of its own
        first_sentence, *_ = re.split(r"\.\s", str(error))
        raise UsageError(f"{file}: {first_sentence}") from None


def _explain_flag_error(output: str, known: type[Any], flags: Sequence[str]) -> str:
    """What tyro, which reads torchtitan's flags, says of a mistake in them, on one line. ``known`` is the
    configuration, with all fields that there are."""
    output = strip_ansi(output)
    lines = [line.strip("│ ") for line in output.splitlines() if line.startswith("│")]
    words = " ".join(itertools.takewhile(lambda line: not line.startswith("─"), lines)) or output
    unknown = re.findall(r"--([\w.-]+)", words) if words.startswith("Unrecognized") else []
    if unknown:
        return "\n".join(
            field_errors.unknown_field_message(name.replace("-", "_"), [*field_errors.field_names(known)])
            for name in unknown
        )
    return _stray_argument_advice(words.removeprefix("Unrecognized options: ").partition(",")[0], flags) or words


def _stray_argument_advice(word: str, flags: Sequence[str]) -> str:
    """What to do about a word that belongs to no flag, such as ``true`` after a switch. Empty: nobody knows."""
    if re.fullmatch(r"[a-z]\w*(\.\w+)+=.*", word):
        return f"write --{word}"
    words = [part for flag in flags for part in (flag.split("=", 1) if flag.startswith("--") else [flag])]
    switch = next((before for before, each in itertools.pairwise(words) if each == word), "")
    section, _, name = switch.rpartition(".")
    if not section.startswith("--"):
        return ""
    opposite = name[3:] if name.startswith(("no_", "no-")) else f"no_{name}"
    return f"{switch} takes no value, and not {word}: write {switch} alone, or {section}.{opposite} for the opposite"


@contextlib.contextmanager
def _config_manager_without_torch() -> Iterator[Any]:
    """torchtitan's ``ConfigManager``, without the packages around it."""
    if "torchtitan" in sys.modules:
        from torchtitan.config import ConfigManager

        yield ConfigManager
        return

    sys.modules |= _cached_modules
    try:
        if not _cached_modules:
            _stub_packages()
        yield _import_manager()
    finally:
        ours = [name for name in sys.modules if name.partition(".")[0] == "torchtitan"]
        _cached_modules.update({name: sys.modules.pop(name) for name in ours})


def _stub_packages() -> None:
    """Put empty packages in the place of `STUBBED_PACKAGES`: their modules can be imported all the same."""
    package = importlib.util.find_spec("torchtitan")
    if package is None or package.origin is None:
        raise ImportError("it is not installed")
    for name in STUBBED_PACKAGES:
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [str(Path(package.origin).parent.joinpath(*name.split(".")[1:]))]


def _import_manager() -> Any:
    """torchtitan's ``ConfigManager``. Its module imports torch, and does not use it."""
    torch = sys.modules.setdefault("torch", ModuleType("torch"))
    try:
        from torchtitan.config import job_config, manager
    finally:
        if not hasattr(torch, "__version__"):  # it was no real one
            del sys.modules["torch"]

    # A module of the user's own may extend these classes, and import them from the package.
    classes = {name: value for name, value in vars(job_config).items() if is_dataclass(value)}
    vars(sys.modules["torchtitan.config"]).update(classes)
    return manager.ConfigManager
