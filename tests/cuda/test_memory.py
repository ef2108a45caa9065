"""Compare the GPU memory estimate of each Llama config with the peak of torch's allocator."""

from __future__ import annotations

import json
import re
import sys
from itertools import product
from pathlib import Path

import pytest

from launcher.node.launch_spec import GPU_ENV_DEFAULTS, NO_WATCHDOG_ENV
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace

GIB = 1 << 30
H100_BYTES = 81081 << 20
DEFAULT_CONFIG = "llama3.1-8b.toml"
FAST_CONFIG = "llama3.1-8b-fast.toml"
LARGE_CONFIG = "llama3.1-70b.toml"
CONFIGS = sorted({path.name for path in (REPOSITORY / "configs").glob("llama*.toml")} - {FAST_CONFIG, LARGE_CONFIG})
NO_CHECKPOINTING = "--activation_checkpoint.mode=none"


def rank_variables(groups):
    return {"NUM_REPLICA_GROUPS": str(groups), "LOCAL_RANK": "0", "TFT_DEVICE": "cuda"}


def config_flags(config):
    name, *flags = config.split()
    return f"--job.config_file=configs/{name}", "--fault_tolerance.enable", *flags


def estimate_bytes(workspace, config, groups, ranks=8):
    check = "-m", "launcher.train.model_check", str(ranks), "h100", *config_flags(config)
    output = workspace.with_env(rank_variables(groups)).sh(sys.executable, *check, timeout=300)
    estimate = json.loads(output.splitlines()[-1])["gpu_memory"]
    print(f"\nGiB of {config}, {groups} groups: estimate {estimate / GIB:.1f}")
    return estimate


def measure_bytes(shell, config, groups, ranks=8):
    """Return the peak of all phases and the libraries' assumed memory. Weights stay gathered only in spare memory."""
    from launcher.train.models.memory_estimate import GPU_LIBRARY_BYTES

    sizes = {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": "8", "GROUP_WORLD_SIZE": str(ranks // 8)}
    rank = shell.with_env(rank_variables(groups) | sizes | GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV)
    output = rank.sh("python", "-m", "tests.cuda.memory_peaks", *config_flags(config), timeout=900)
    is_deferred = groups == 1 and "replicate_degree" in config
    assert ("accumulator: DeferredAllReduce" in output) == is_deferred
    needed, with_gathered_weights = map(json.loads, re.findall(r"(?m)^peaks.*?: (.*)", output))
    (units,) = re.findall(r"gathered units: (\d+)", output)
    for label, peaks in ("needed", needed), (f"{units} units gathered", with_gathered_weights):
        print(f"{label}:", ", ".join(f"{name} {peak / GIB:.1f}" for name, peak in peaks.items()))
    assert not int(units) or max(with_gathered_weights.values()) + GPU_LIBRARY_BYTES <= H100_BYTES
    assert int(units) == 34 or config != DEFAULT_CONFIG, "the default config gathers each weight once per step"
    return max(needed.values()) + GPU_LIBRARY_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("config", "groups"),
    [
        *product(CONFIGS, [2, 4]),
        *((f"{config} --compile.no_enable", 2) for config in (DEFAULT_CONFIG, "llama3.2-1b.toml", "llama3.2-3b.toml")),
    ],
)
def test_estimate_covers_peak_of_steps_heals_and_lost_groups_and_peak_fits_h100(
    lone_shell: Workspace, workspace: Workspace, config: str, groups: int
) -> None:
    estimate = estimate_bytes(workspace, config, groups)
    needed = measure_bytes(lone_shell, config, groups)
    assert estimate / 2 < needed <= estimate
    assert needed <= H100_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("config", "groups"),
    [
        (f"{DEFAULT_CONFIG} {NO_CHECKPOINTING}", 2),
        (FAST_CONFIG, 8),
    ],
)
def test_compiled_model_without_checkpointing_fits_h100_and_the_plan_accepts_it(lone_shell, workspace, config, groups):
    estimate = estimate_bytes(workspace, config, groups)
    assert estimate / 2 < measure_bytes(lone_shell, config, groups) <= estimate <= H100_BYTES
    assert list(Path(lone_shell.env["TORCHINDUCTOR_CACHE_DIR"]).rglob("*.cubin")), "Triton built no kernel"


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("groups", [32, 16])
def test_70b_config_fits_eight_nodes_if_half_of_the_groups_are_lost_or_never_started(lone_shell, workspace, groups):
    shell = lone_shell.with_env({"FEWEST_GROUPS": str(groups // 2)})
    estimate = estimate_bytes(workspace, LARGE_CONFIG, groups, ranks=64)
    assert estimate / 2 < measure_bytes(shell, LARGE_CONFIG, groups, ranks=64) <= estimate <= H100_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("config", "groups"), [("llama3.1-8b.toml", 2), (f"{FAST_CONFIG} --training.global_batch_size=512", 16)]
)
def test_estimate_covers_a_group_whose_four_nodes_each_hold_a_copy(lone_shell, workspace, config, groups):
    config += " --parallelism.data_parallel_replicate_degree=4"
    shell = lone_shell.with_env({"FEWEST_GROUPS": str(groups // 2), "STUB_SPLIT_SIZE": "8"})
    estimate = estimate_bytes(workspace, config, groups, ranks=32)
    assert estimate / 2 < measure_bytes(shell, config, groups, ranks=32) <= estimate


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("config", [DEFAULT_CONFIG, "llama3.1-8b-float8.toml", f"{DEFAULT_CONFIG} {NO_CHECKPOINTING}"])
def test_estimate_covers_the_partial_sum_of_a_group_that_all_reduces_once_per_step(lone_shell, workspace, config):
    config += " --parallelism.data_parallel_replicate_degree=4 --training.global_batch_size=128"
    estimate = estimate_bytes(workspace, config, 1, ranks=32)
    needed = measure_bytes(lone_shell.with_env({"STUB_SPLIT_SIZE": "8"}), config, 1, ranks=32)
    assert estimate / 2 < needed <= estimate
