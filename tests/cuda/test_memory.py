"""Compare the GPU memory estimate of each Llama config with the peak of torch's allocator."""

from __future__ import annotations

import json
import re
import sys

import pytest

from launcher.node.launch_spec import GPU_ENV_DEFAULTS, NO_WATCHDOG_ENV
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace

GIB = 1 << 30
H100_BYTES = 81081 << 20
CONFIGS = sorted(path.name for path in (REPOSITORY / "configs").glob("llama*.toml"))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("groups", [2, 4])
@pytest.mark.parametrize("config", CONFIGS)
def test_estimate_covers_peak_of_steps_heals_and_lost_groups_and_peak_fits_h100(
    lone_shell: Workspace, workspace: Workspace, config: str, groups: int
) -> None:
    from launcher.train.models.memory_estimate import GPU_LIBRARY_BYTES

    if "float8" in config and lone_shell.env["TFT_ENV"].endswith("recipes"):
        pytest.skip("the recipe environment has no torchao")

    flag = f"--job.config_file=configs/{config}"
    variables = {"NUM_REPLICA_GROUPS": str(groups), "LOCAL_RANK": "0", "TFT_DEVICE": "cuda"}
    check = "-m", "launcher.train.model_check", "8", "h100", flag, "--fault_tolerance.enable"
    output = workspace.with_env(variables).sh(sys.executable, *check, timeout=300)
    estimate = json.loads(output.splitlines()[-1])["gpu_memory"]

    rank = lone_shell.with_env(variables | GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV)
    without_triton = "--compile.backend=aot_eager"
    output = rank.sh(
        "python", "-m", "tests.cuda.memory_peaks", flag, "--fault_tolerance.enable", without_triton, timeout=900
    )
    (line,) = re.findall(r"(?m)^peaks: (.*)", output)
    peaks = json.loads(line)
    print(
        f"GiB: estimate {estimate / GIB:.1f}", *(f"{name} {peak / GIB:.1f}" for name, peak in peaks.items()), sep=", "
    )

    needed = max(peaks.values()) + GPU_LIBRARY_BYTES
    assert estimate / 2 < needed <= estimate
    assert needed <= H100_BYTES
