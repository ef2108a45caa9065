"""The manual lists exactly the functions that the hooks replace."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.hooked_scripts import run_with_hooks
from tests.support.paths import REPOSITORY

#: Prints the names under which a script sees each replaced function. The hooks' own modules are excluded.
LIST_REPLACED = """
import json, sys
from types import FunctionType, ModuleType
import safetensors.torch, torch.distributed.checkpoint, torch.distributed.launcher.api
import torchft.manager, transformers.trainer_callback, transformers.trainer_utils

def is_replaced(value):
    return type(value) is FunctionType and "/launcher/extras/hooks/" in value.__code__.co_filename

names = {}
hook_modules = ("sitecustomize", "tft_signal_hook")
for module in [each for each in sys.modules.values() if type(each) is ModuleType and each.__name__ not in hook_modules]:
    for name, value in [*vars(module).items()]:
        inside = vars(value).items() if issubclass(type(value), type) else ()
        for place, each in [(name, value), *((f"{name}.{inner}", each) for inner, each in [*inside])]:
            if is_replaced(each):
                names.setdefault(id(each), []).append(f"{module.__name__}.{place}")
print(json.dumps([*names.values()]))
"""
#: Stubs of optional libraries, with only the parts that the hooks patch.
LIBRARY_STUBS = {
    "torchft/manager.py": "class Manager: pass",
    "transformers/trainer_callback.py": "class CallbackHandler:\n    def on_step_end(self): pass",
    "transformers/trainer_utils.py": "def get_last_checkpoint(folder): pass",
}


@pytest.mark.release
def test_manual_lists_each_function_that_hooks_replace(tmp_path: Path) -> None:
    for name, text in LIBRARY_STUBS.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)

    result = run_with_hooks(tmp_path, LIST_REPLACED)
    assert result.returncode == 0, result.stderr
    replaced = [set(names) for names in json.loads(result.stdout)]

    manual = (REPOSITORY / "docs/concepts/hooks.md").read_text()
    _, _, table = manual.partition("| Function | Purpose |\n")
    rows = table.partition("\n\n")[0].splitlines()[1:]
    listed = {name for row in rows for name in re.findall(r"`([\w.]+)`", row.split("|")[1])}
    assert [names for names in replaced if not names & listed] == [], "not in the manual"
    assert {name for name in listed if not any(name in names for names in replaced)} == set(), "not replaced any more"
