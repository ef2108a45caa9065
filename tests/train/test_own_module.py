"""The check before a submission finds the mistakes in a user's module, and tolerates what only the nodes have."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.titan_config import parse_job_config
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]
Check = Callable[..., dict[str, Any]]

MODEL = """from torchtitan.models.llama3 import Transformer
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec
class Mine(Transformer):
    def forward(self, tokens):
        return {}(super().forward(tokens))
if torch.cuda.is_available():
    from only_on_nodes import kernel
register_train_spec("mine", dataclasses.replace(get_train_spec("llama3"), model_cls=Mine))
"""
ADDED_NORM = """from torchtitan.models.llama3 import Transformer
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec
class Mine(Transformer):
    def __init__(self, args):
        super().__init__(args)
        self.added = torch.nn.RMSNorm(args.dim)
    def init_weights(self):
        super().init_weights()
        {}
register_train_spec("mine", dataclasses.replace(get_train_spec("llama3"), model_cls=Mine))
"""
OWN_OPTIMIZER = """from torchtitan.components.optimizer import OptimizersContainer as Container
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec
class Mine({base}):
    def state_dict(self): return {result}
build = lambda parts, *_: {build}
register_train_spec("mine", dataclasses.replace(get_train_spec("llama3"), build_optimizers_fn=build))
"""
GUARDED_IMPORT = "try: from only_on_nodes import kernel\nexcept ImportError:"


@pytest.fixture
def check(cpu: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Check]:
    """Provide a function that checks a module whose text starts in line 2."""
    import torch.distributed as dist

    from launcher.train.titan.model_rules import check_model

    monkeypatch.setattr("torchtitan.protocols.train_spec._extra_train_specs", {})
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/needs_hardware.py").write_text("raise RuntimeError('no device')")

    def check(text: str, *flags: str) -> dict[str, Any]:
        (tmp_path / "own_module.py").write_text(f"import dataclasses, os, torch\n{text}")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.syspath_prepend(tmp_path / "site-packages")
        common = f"--job.config_file={CONFIG}", "--experimental.custom_import=own_module", "--model.sizes.n_layers=1"
        return check_model([*common, *flags], RankSettings.from_env(), gpu="")

    dist.init_process_group("fake", rank=0, world_size=2)
    yield check
    dist.destroy_process_group()
    sys.modules.pop("own_module", None)


@pytest.mark.parametrize(
    ("text", "is_mistake"),
    [
        ("def broken(:", True),
        ("torch.nn.Linaer", True),
        ("undefined", True),
        ("from torch.nn import Linaer", True),
        ("import torchtitan.modles", True),
        ("import only_on_nodes", False),
        ("import needs_hardware", False),
        ("open('/only/on/nodes')", False),
        ("torch.cuda.get_device_capability(99)", False),
        ("os.environ['ONLY_ON_NODES']", False),
        ("size = os.environ.get('ONLY_ON_NODES', -1)\ntorch.nn.Linear(int(size), 1)", False),
        ("code = os.environ.get('ONLY_ON_NODES', '')\neval(code)", False),
        (f"{GUARDED_IMPORT} raise RuntimeError('install it')", False),
        (f"{GUARDED_IMPORT} raise SystemExit('install it')", False),
        (f"{GUARDED_IMPORT} undefined", False),
        (f"{GUARDED_IMPORT} pass\nkernel", False),
        (f"{GUARDED_IMPORT} pass\nkernle", True),
        (f"{GUARDED_IMPORT} kernel = None\nkernel.apply", False),
        ("def load(): global kernel; import kernel\nkernel", False),
    ],
)
def test_failed_import_has_its_line(check: Check, tmp_path: Path, text: str, is_mistake: bool) -> None:
    result = check(text)
    assert result["problems"][0].startswith(f"{tmp_path}/own_module.py:{1 + len(text.splitlines())}: ")
    assert result["is_loaded"] == is_mistake


@pytest.mark.parametrize(
    ("function", "is_error", "is_warning"),
    [
        ("torch.tanh", False, False),
        ("torch.Tensor.numpy", False, False),
        ("tanh", True, False),
        ("torch.tahn", True, False),
        ("self.cap", False, True),
        ("kernel", False, True),
        ("torch.ones(7).mul", False, True),
        ("torch.nn.Linear(7, 7)", False, True),
        ("(lambda logits: logits.view(7, -1))", False, True),
        ("(lambda logits: logits.sum(3))", False, True),
        ("(lambda logits: torch.nn.functional.cross_entropy(logits, tokens))", False, True),
        ("(lambda logits: logits / 2 if logits.max() > 30 else logits)", False, False),
        ("(lambda logits: logits[logits.isfinite()].view_as(logits))", False, False),
        ("(lambda logits: logits * logits.unique().numel() * logits.max().item())", False, False),
        ("torch.Tensor.cuda", False, False),
    ],
)
def test_typo_in_forward_is_rejected_if_certain(check: Check, function: str, is_error: bool, is_warning: bool) -> None:
    result = check(MODEL.format(function), "--model.name=mine")
    assert ["own_module.py:6: " in problem for problem in result["problems"]] == [True] * is_error
    assert ("own_module.py:6: " in result["note"]) == is_warning


def test_layer_of_the_wrong_size_is_reported_although_torchtitan_calls_it(check: Check) -> None:
    module = ADDED_NORM.format("pass").replace(
        "self.added = torch.nn.RMSNorm(args.dim)", "self.norm = torch.nn.RMSNorm(7)"
    )
    assert "a forward pass of the unsharded model failed: RuntimeError" in check(module, "--model.name=mine")["note"]


@pytest.mark.parametrize("name", ["qwen3", "llama4", "deepseek_v3", "gpt_oss"])
def test_correct_model_of_another_family_gets_no_warning(cpu: None, name: str) -> None:
    from launcher.train.titan import load_config
    from launcher.train.titan.trial_pass import find_typos

    config = load_config([f"--job.config_file={CONFIG}", "--experimental.custom_import=math", f"--model.name={name}"])
    assert find_typos(config) == ([], [])


def test_name_that_a_star_import_may_define_is_only_a_warning(check: Check) -> None:
    result = check(MODEL.format("kernel").replace("import kernel", "import *"), "--model.name=mine")
    assert not result["problems"]
    assert "own_module.py:6: NameError" in result["note"]


@pytest.mark.parametrize(
    ("line", "flag", "is_rejected"),
    [
        ("pass", "--model.sizes.tied_embeddings", True),
        ("pass", "--model.flavor=8B", True),
        ("pass", "--checkpoint.initial_load_path=step-1", False),
        ("self.added.reset_parameters()", "--model.sizes.tied_embeddings", False),
        ("self.added.weight.data.fill_(self.output.weight.std().item())", "--model.flavor=8B", False),
    ],
)
def test_weight_that_init_weights_omits_is_named(check: Check, line: str, flag: str, is_rejected: bool) -> None:
    problems = check(ADDED_NORM.format(line), "--model.name=mine", flag)["problems"]
    assert ["init_weights does not set added.weight. " in problem for problem in problems] == [True] * is_rejected


CONTAINER = {"base": "Container", "build": "Mine(parts, torch.optim.AdamW, {})"}
INNER = {"base": "torch.optim.AdamW", "build": "Container(parts, Mine, {})"}


@pytest.mark.parametrize(
    ("parts", "result", "is_rejected"),
    [
        (CONTAINER, "super().state_dict() | dict(extra=1)", True),
        (CONTAINER, "dict(super().state_dict())", False),
        (INNER, "super().state_dict() | dict(extra=[1])", True),
        (INNER, "super().state_dict() | dict(extra=1)", False),
        (INNER, "self.needs_a_gpu", False),
    ],
)
def test_state_dict_is_rejected_only_if_it_adds_state_that_would_be_lost(
    check: Check, parts: dict[str, str], result: str, is_rejected: bool
) -> None:
    problems = check(OWN_OPTIMIZER.format(**parts, result=result), "--model.name=mine")["problems"]
    assert ["Mine.state_dict adds 'extra'" in problem for problem in problems] == [True] * is_rejected


def test_resume_may_keep_a_state_dict_that_adds_state(check: Check) -> None:
    resume = "--checkpoint.initial_load_path=step-1", "--checkpoint.no_initial_load_model_only"
    result = check(OWN_OPTIMIZER.format(**INNER, result="dict(extra=[1])"), "--model.name=mine", *resume)
    assert not result["problems"]
    assert "warning: Mine.state_dict adds 'extra'" in result["note"]


@pytest.mark.parametrize("is_custom", [False, True])
def test_own_learning_rate_schedule_is_detected(check: Check, is_custom: bool) -> None:
    text = MODEL.format("")
    if is_custom:
        stock = "get_train_spec('llama3').build_lr_schedulers_fn"
        text = text.replace("model_cls=Mine", f"build_lr_schedulers_fn=lambda *args: {stock}(*args)")
    assert check(text, "--model.name=mine")["has_custom_schedule"] == is_custom


def test_sizes_apply_to_any_model_with_the_arguments_of_llama(check: Check) -> None:
    assert check(MODEL.format(""), "--model.name=mine", "--model.sizes.dim=32")["tensors"]["norm.weight"] == [32]
    assert "not to llama4" in check("", "--model.name=llama4")["problems"][0]


def test_error_in_module_with_own_flags_has_its_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_flags.py").write_text("import dataclasses\ndataclasses.feild")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match=r"own_flags\.py:2: AttributeError"):
        parse_job_config(CONFIG, ["--job.custom_config_module=own_flags"])
