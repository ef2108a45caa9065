"""The adapter is the only module that uses private torchft names, and the pinned torchft has all of them."""

import ast
import functools
import importlib.util
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.common.protocol import torchft_adapter
from tests.support.paths import REPOSITORY

ADAPTER = Path(torchft_adapter.__file__)
TORCHFT = Path(importlib.util.find_spec("torchft").origin).parent
#: Classes of the launcher that inherit state from torchft, and that other modules subclass.
DERIVED_CLASSES = {"FailFastManager", "TrainerManager", "WatchedGlooGroup", "SafeNcclGroup"}
#: Private names of torch, which torchft uses too.
TORCH_NAMES = {"_device_types", "_get_backend", "_local_tensor", "_pytree"}


def private_names(tree: ast.AST) -> Iterator[str]:
    """Yield the private attributes, definitions, keywords and imports below a node."""
    for node in ast.walk(tree):
        for field in ("attr", "name", "arg", "module", "id"):
            text = getattr(node, field, None)
            if isinstance(text, str) and not isinstance(node, ast.arg):
                yield from (part for part in text.split(".") if part[:1] == "_" and part[1:2].isalpha())


@functools.cache
def torchft_names() -> set[str]:
    files = [path for path in TORCHFT.rglob("*.py*") if path.suffix in (".py", ".pyi") and "_test" not in path.name]
    return {name for path in files for name in private_names(ast.parse(path.read_text()))} - TORCH_NAMES


def private_uses(source: str) -> set[str]:
    """Return torchft's private names that a module imports, reads from another object, or uses in a subclass."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("torchft")]
    bases = DERIVED_CLASSES | {alias.name for node in imports for alias in node.names}
    used = {name for node in imports for name in private_names(node)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "cls", "super()"):
            used.add(node.attr)
        elif isinstance(node, ast.ClassDef) and bases & {ast.unparse(base) for base in node.bases}:
            used.update(private_names(node))
    return used & torchft_names()


def test_only_torchft_adapter_uses_private_torchft_names() -> None:
    modules = (REPOSITORY / "launcher").rglob("*.py")
    uses = {path: names for path in modules if (names := private_uses(path.read_text()))}
    assert uses.pop(ADAPTER)
    assert uses == {}


@pytest.mark.parametrize(
    "source",
    [
        "from torchft.work import _DummyWork",
        "from torchft.checkpointing._rwlock import RWLock",
        "manager._quorum_id",
        "from torchft import Manager\nclass Mine(Manager):\n    def rank(self): return self._group_rank",
        "class Mine(FailFastManager):\n    def _update_fr_path(self): ...",
    ],
)
def test_private_torchft_name_check_detects_each_kind_of_use(source: str) -> None:
    assert private_uses(source)


def test_pinned_torchft_has_every_private_name_that_the_adapter_uses() -> None:
    assert set(private_names(ast.parse(ADAPTER.read_text()))) - torchft_names() == {"_of"}
