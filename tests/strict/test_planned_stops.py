"""`launcher run` lets the ranks save when a stop is planned, and passes their exit code to the job script."""

from __future__ import annotations

import pytest

from tests.strict.cluster import count_lines, wait_until
from tests.strict.conftest import StartCluster

pytestmark = pytest.mark.release
HEADER = "#!/bin/bash\n#SBATCH --exclusive --mem=0 --open-mode=append --output=job.log\n"
#: On a signal, the first task needs longer to save than the others.
TRAINING = """
import os, signal, sys, time

def save(number, frame):
    time.sleep(8 if os.environ["SLURM_PROCID"] == "0" else 0)
    print("saved after", signal.Signals(number).name, flush=True)
    sys.exit(99)

signal.signal(signal.SIGTERM, save)
signal.signal(signal.SIGUSR1, save)
print("training", flush=True)
time.sleep(1000)
"""
JOB = f'{HEADER}launcher run srun python save.py\necho "exit code $?"\n'


def test_cancel_sends_sigterm_only_to_the_steps_of_the_command(start_cluster: StartCluster) -> None:
    cluster = start_cluster(accounting=False)
    cluster.put("save.py", TRAINING)
    other_step = "srun --overlap -N1 -n1 sh -c 'trap \"echo other step\" TERM; sleep 1000 & wait' &"
    cluster.sbatch(f"{HEADER}{other_step}\nlauncher run srun --overlap python save.py\necho end\n", "--nodes=2")
    log = cluster.home / "job.log"
    wait_until(lambda: count_lines("^training", log) == 2, 120, "both tasks")
    cluster.run("cd; launcher cancel", timeout=200)
    assert count_lines("saved after SIGTERM", log) == 2
    assert "other step" not in log.read_text().partition("saved after")[0]
