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
FAST_CONFIG = "llama3.1-8b-fast.toml"
CONFIGS = sorted({path.name for path in (REPOSITORY / "configs").glob("llama*.toml")} - {FAST_CONFIG})
NO_CHECKPOINTING = "--activation_checkpoint.mode=none"


def rank_variables(groups):
    return {"NUM_REPLICA_GROUPS": str(groups), "LOCAL_RANK": "0", "TFT_DEVICE": "cuda"}


def config_flags(config):
    name, *flags = config.split()
    return f"--job.config_file=configs/{name}", "--fault_tolerance.enable", *flags


def estimate_bytes(workspace, config, groups):
    check = "-m", "launcher.train.model_check", "8", "h100", *config_flags(config)
    output = workspace.with_env(rank_variables(groups)).sh(sys.executable, *check, timeout=300)
    estimate = json.loads(output.splitlines()[-1])["gpu_memory"]
    print(f"\nGiB of {config}, {groups} groups: estimate {estimate / GIB:.1f}")
    return estimate


def measure_bytes(shell, config, groups):
    """Return the peak of all phases, including the assumed memory of the libraries."""
    from launcher.train.models.memory_estimate import GPU_LIBRARY_BYTES

    rank = shell.with_env(rank_variables(groups) | GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV)
    output = rank.sh("python", "-m", "tests.cuda.memory_peaks", *config_flags(config), timeout=900)
    (line,) = re.findall(r"(?m)^peaks: (.*)", output)
    peaks = json.loads(line)
    print(*(f"{name} {peak / GIB:.1f}" for name, peak in peaks.items()), sep=", ")
    return max(peaks.values()) + GPU_LIBRARY_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("config", "groups"),
    [
        *product(CONFIGS, [2, 4]),
        (f"llama3.2-1b.toml {NO_CHECKPOINTING}", 2),
        (f"llama3.2-3b.toml {NO_CHECKPOINTING}", 2),
    ],
)
def test_estimate_covers_peak_of_steps_heals_and_lost_groups_and_peak_fits_h100(
    lone_shell: Workspace, workspace: Workspace, config: str, groups: int
) -> None:
    if "float8" in config and lone_shell.env["TFT_ENV"].endswith("recipes"):
        pytest.skip("the recipe environment has no torchao")

    estimate = estimate_bytes(workspace, config, groups)
    needed = measure_bytes(lone_shell, config, groups)
    assert estimate / 2 < needed <= estimate
    assert needed <= H100_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("config", "groups"),
    [
        (FAST_CONFIG, 2),
        (FAST_CONFIG, 8),
        (f"llama3.2-1b.toml {NO_CHECKPOINTING} --compile.enable", 2),
        (f"llama3.2-3b.toml {NO_CHECKPOINTING} --compile.enable", 2),
    ],
)
def test_compiled_model_without_checkpointing_fits_h100_and_the_plan_accepts_it(lone_shell, workspace, config, groups):
    assert estimate_bytes(workspace, config, groups) <= H100_BYTES
    assert measure_bytes(lone_shell, config, groups) <= H100_BYTES
    assert list(Path(lone_shell.env["TORCHINDUCTOR_CACHE_DIR"]).rglob("*.cubin")), "Triton built no kernel"
