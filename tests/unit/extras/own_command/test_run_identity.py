"""`launcher run` continues the same run after a requeue, even if its command line has changed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.extras.own_command.run_identity import claim_run, outputs_for
from launcher.run.directory import Outputs


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (["torchrun --rdzv-id 17 train.py"], ["torchrun --rdzv-id 29411 train.py"], ["tft-5"]),
        (["python /tmp/a/train-0101.py"], ["python /tmp/b/train-0102.py"], ["tft-5"]),
        (["bash /tmp/tmp.Xa.sh"], ["sh /tmp/tmp.Qb.sh"], ["tft-5"]),
        (["train.py --id 1", "train.py --id 2"], ["train.py --id 3", "train.py --id 4"], ["tft-5", "tft-5-2"]),
        (["train.py --lr a --id 1", "train.py --lr b --id 2"], ["train.py --lr b --id 3"], ["tft-5-2"]),
        (["train.py --out a", "train.py --out b --from a"], ["train.py --out a --from a"], ["tft-5"]),
        (["python prepare.py"], ["python train.py"], ["tft-5-2"]),
        (["python train.py 1"], ["python repair.py", "python train.py 2"], ["tft-5-2", "tft-5"]),
    ],
)
def test_after_requeue_command_reuses_run_of_most_similar_earlier_command_unless_script_differs(
    tmp_path: Path, before: list[str], after: list[str], expected: list[str]
) -> None:
    outputs = Outputs(tmp_path)
    for line in before:
        claim_run(outputs, "5", line.split(), "0")
    assert [claim_run(outputs, "5", line.split(), "1").name for line in after] == expected


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (["t.py --lr 0.1", "t.py --lr 0.2"], ["t.py --lr 0.2", "t.py --lr 0.3"], ["tft-5-2", "tft-5-3"]),
        (
            ["t.py --rdzv-endpoint a:1 one", "t.py --master_port=1 two"],
            ["t.py --rdzv-endpoint b:2 one", "t.py --master_port=2 two"],
            ["tft-5", "tft-5-2"],
        ),
        (["t.py mon one", "t.py mon two"], ["t.py tue one", "t.py tue two"], ["tft-5-3", "tft-5-2"]),
        (["t.py --lr 0.1"], ["t.py --lr 0.3"], ["tft-5-2"]),
        (["t.py --data_key fineweb-edu-100BT"], ["t.py --data_key fineweb-edu-350BT"], ["tft-5-2"]),
        (["t.py --lr 0.1", "t.py --lr 0.2"], ["t.py --lr 0.2", "t.py --lr 0.1"], ["tft-5-2", "tft-5"]),
    ],
    ids=[
        "a loop skips finished work",
        "two stages get another address",
        "two stages get another date",
        "a loop is requeued between two experiments",
        "the experiments differ in what looks like a secret",
        "background commands change their order",
    ],
)
def test_after_requeue_finished_run_goes_only_to_its_own_command(
    tmp_path: Path, before: list[str], after: list[str], expected: list[str]
) -> None:
    outputs = Outputs(tmp_path)
    first, *_ = [claim_run(outputs, "5", line.split(), "0") for line in before]
    first.finished.touch()
    assert [claim_run(outputs, "5", line.split(), "1").name for line in after] == expected


def test_launcher_run_outputs_default_to_slurm_submit_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, default = tmp_path / "code", Path("outputs")
    code.mkdir()
    monkeypatch.chdir(code)
    env = {"SLURM_SUBMIT_DIR": str(tmp_path)}
    assert outputs_for(default, "5", env).root == tmp_path / "outputs"
    assert outputs_for(default, "5", {**env, "TFT_OUTPUTS": "outputs"}).root == code / "outputs"
    assert outputs_for(default, "5", {"SLURM_SUBMIT_DIR": str(tmp_path / "missing")}).root == code / "outputs"

    claim_run(Outputs(default), "5", ["true"], "0")  # Started by an earlier release.
    assert outputs_for(default, "5", env).root == code / "outputs"


def test_requeued_job_runs_its_new_command_in_the_same_run(tmp_path: Path) -> None:
    for count, address in enumerate(["--master-addr=worker-0", "--master-addr=worker-1"]):
        job = {"SLURM_JOB_ID": "5", "SLURM_RESTART_COUNT": str(count), "TFT_OUTPUTS": str(tmp_path)}
        command = [sys.executable, "-m", "launcher", "run", "/bin/echo", address]
        env = {**os.environ, **job, "PATH": str(tmp_path)}  # No Slurm command can be found.
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100, check=True)
        assert result.stdout == f"{address}\n"
        assert f"attempt {count + 1}" in result.stderr
    assert [run.name for run in Outputs(tmp_path).runs()] == ["tft-5"]


@pytest.mark.release
def test_launcher_run_directory_is_found_from_both_submit_directory_and_working_directory(tmp_path: Path) -> None:
    code = tmp_path / "code"
    code.mkdir()

    def launcher(folder: Path, *words: str, **job: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "launcher", *words]
        env = {**os.environ, **job, "PATH": str(tmp_path)}
        return subprocess.run(command, cwd=folder, env=env, input="", capture_output=True, text=True, timeout=100)

    for count in "01":
        job = {"SLURM_JOB_ID": "5", "SLURM_SUBMIT_DIR": str(tmp_path), "SLURM_RESTART_COUNT": count}
        assert launcher(code, "run", "/bin/true", **job).returncode == 0

    for folder in tmp_path, code:
        assert [run.path.resolve() for run in Outputs(folder / "outputs").runs()] == [
            tmp_path / "outputs/torchft/tft-5"
        ]
        assert launcher(folder, "report", "tft-5").returncode == 0


def test_each_launcher_run_command_of_a_job_script_keeps_its_run_directory_after_requeue(tmp_path: Path) -> None:
    outputs = Outputs(tmp_path)
    first = [claim_run(outputs, "12_3", words, "0").name for words in (["a"], ["b"], ["a"])]
    assert first == ["tft-12_3", "tft-12_3-2", "tft-12_3-3"]
    # Background commands may start in a different order.
    assert [claim_run(outputs, "12_3", words, "1").name for words in (["b"], ["a"], ["a"])] == [
        "tft-12_3-2",
        "tft-12_3",
        "tft-12_3-3",
    ]
    assert [run.name for run in outputs.runs()] == sorted(first)
