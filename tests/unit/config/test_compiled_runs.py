"""How a flag changes the compilation that the shipped config enables."""

import pytest

from launcher.config.compiled_runs import may_train_uncompiled, resolve_compilation, without_compilation
from launcher.config.titan_config import parse_job_config
from tests.support.paths import REPOSITORY

PIPELINE = "--parallelism.pipeline_parallel_degree=2"
DUAL_PIPE = "--parallelism.pipeline_parallel_schedule=DualPipeV"


def resolve(*flags):
    return resolve_compilation(parse_job_config(REPOSITORY / "configs/llama3.1-8b.toml", flags))


@pytest.mark.parametrize(
    ("flags", "is_compiled", "mode"),
    [
        ([], True, "memory_budget"),
        (["--compile.no_enable"], False, "selective"),
        (["--parallelism.tensor_parallel_degree=2"], True, "selective"),
        (["--parallelism.context_parallel_degree=2", "--activation_checkpoint.mode=full"], True, "full"),
        ([PIPELINE], True, "memory_budget"),
        ([PIPELINE, DUAL_PIPE, "--activation_checkpoint.mode=none"], False, "none"),
        ([DUAL_PIPE], True, "memory_budget"),
    ],
)
def test_default_config_drops_only_what_a_flag_rules_out(flags, is_compiled, mode):
    config = resolve(*flags)
    assert (config.compile.enable, config.activation_checkpoint.mode) == (is_compiled, mode)


@pytest.mark.parametrize(
    ("mode", "uncompiled"), [("none", "selective"), ("memory_budget", "selective"), ("full", "full")]
)
def test_group_that_cannot_compile_recomputes_enough_to_fit_and_keeps_the_shared_config(mode, uncompiled):
    shared = resolve(f"--activation_checkpoint.mode={mode}")
    own = without_compilation(shared)
    assert (own.compile.enable, own.activation_checkpoint.mode) == (False, uncompiled)
    assert (shared.compile.enable, shared.activation_checkpoint.mode) == (True, mode)


def test_reproducible_run_never_mixes_compiled_and_uncompiled_groups():
    assert may_train_uncompiled(resolve(), "cuda")
    assert not may_train_uncompiled(resolve(), "cpu")
    assert not may_train_uncompiled(resolve("--debug.deterministic"), "cuda")
