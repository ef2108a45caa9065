"""Hold out data, train, and score the result in each way to start a run, on a real Slurm."""

import json
import re

import pytest

from launcher.common.events.launcher_log import read_recent_events
from launcher.common.project_paths import CONVENTIONAL_JOB, TORCHTITAN_JOB
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.slurm, pytest.mark.timeout(900)]
VALIDATION = ("--validation.dataset=ferry_validation", "--validation.steps=2")


def test_every_way_to_score_gives_the_loss_that_the_run_reported(shell, sandbox, tmp_path):
    shell = shell.with_env({"TFT_EXTRA_ARGS": "", "TFT_MIN_STEP_SECONDS": "0"})
    files = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for file in files:
        texts = (" ".join(f"{file.stem}{number * word % 9973}" for word in range(50)) for number in range(1, 200))
        file.write_text("".join(f"{json.dumps({'text': text})}\n" for text in texts))
    tokenizer = "--tokenizer=outputs/assets/debug/tokenizer"
    shell.launcher("assets", "--text", *map(str, files), "--name=ferry", "--holdout=10%", "--tasks=2", tokenizer)

    def wait_for_losses(job):
        try:
            eventually(lambda: not any(task.is_active for task in sandbox.slurm().jobs(job)), 240, "the job ends")
        finally:
            shell.sh("scancel", str(job))
        run = shell.outputs.run_for_array(job)
        events = [event for replica in (0, 1) for event in read_recent_events(run.events(replica))]
        status = shell.launcher("status", run.name)
        assert "FINISHED" in status
        assert "validation loss" in status
        return run, {event.step: event.loss for event in events if event.kind == "validation"}

    def submit(*arguments):
        return wait_for_losses(
            int(re.search(r"tft-(\d+)", shell.launcher("submit", *arguments).rpartition("run ")[2])[1])
        )

    def sbatch(*arguments):
        return wait_for_losses(int(shell.sh("sbatch", "--parsable", *map(str, arguments))))

    training = "--training.dataset=ferry", "--training.steps=4", "--checkpoint.enable", "--checkpoint.interval=1h"
    run, losses = sbatch("--array=0-1", TORCHTITAN_JOB, *training, "--validation.enable", *VALIDATION)
    expected = {0: pytest.approx(losses[4], rel=1e-6)}
    score = "--training.steps=0"
    assert submit("--resume", run.name, score)[1] == {0: losses[4]}
    assert sbatch("--array=0-2", TORCHTITAN_JOB, "--resume", run.name, score)[1] == {0: losses[4]}
    shell.launcher("export", run.name, "--out", str(tmp_path / "export"))
    assert sbatch("--nodes=2", CONVENTIONAL_JOB, "--from", tmp_path / "export", score, *VALIDATION)[1] == expected
