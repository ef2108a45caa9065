"""Run the shell functions of the job scripts."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.paths import REPOSITORY
from tests.support.waiting import slowdown

SCONTROL_OF_ARRAY_TASK = "#!/bin/sh\necho JobId=$SLURM_JOB_ID ArrayJobId=7 SubmitTime=$(($(date +%s) + 5))\n"


def bash(text: str, folder: Path, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-c", f"source {REPOSITORY}/slurm/common.sh\n{text}"],
        cwd=folder,
        env={"PATH": f"{folder}/bin:{os.environ['PATH']}", "SLURM_SUBMIT_DIR": str(folder), **env},
        capture_output=True,
        text=True,
        timeout=20 * slowdown(),
        check=False,
    )
