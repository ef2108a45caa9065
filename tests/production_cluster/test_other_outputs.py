"""Commands in a new shell reach a run in another outputs directory."""

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.run.directory import Outputs
from tests.production_cluster.cluster import count_lines
from tests.support.advice import commands_in
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = pytest.mark.release

FLAGS = "--training.steps 5000 --checkpoint.enable --checkpoint.interval 5000"
COMMANDS = {
    "submit": f"launcher submit --replicas 1 --outputs ~/'my runs' {FLAGS}",
    "array": f"export TFT_OUTPUTS=~/'my runs'; launcher lighthouse up --detach; sbatch --array=0 {JOB_SCRIPT} {FLAGS}",
    "conventional": f"TFT_OUTPUTS=~/'my runs' sbatch --nodes=1 llama3.1-8b-pretraining.sh {FLAGS}",
}


@pytest.mark.parametrize("kind", COMMANDS)
def test_cancel_saves_and_its_resume_command_keeps_the_disk(start_cluster, kind):
    cluster = start_cluster(1, trainer=True)
    cluster.run(f"export TFT_MIN_STEP_SECONDS=1; {COMMANDS[kind]}")
    outputs = Outputs(cluster.home / "my runs")
    folder = outputs.root / ("classic/1" if kind == "conventional" else "torchft/tft-1")
    eventually(lambda: count_lines('"committed":true', folder / "tft-1_0.events.jsonl") > 2, 300, "the run trains")

    assert "HEALTHY" in cluster.run("launcher status")
    message = cluster.run("launcher cancel tft-1", timeout=300)
    assert list_checkpoints(folder / "checkpoint")
    assert "my runs" in cluster.run(f"{commands_in(message)[-1]} --dry-run", timeout=300).partition("TFT_OUTPUTS=")[2]
