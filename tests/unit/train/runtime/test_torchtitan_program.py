"""Guards and step numbers for users who run torchtitan's own fault-tolerant trainer."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.common.errors import UsageError
from launcher.config.setting_layers import merge_layers
from launcher.extras.own_command.parsing import torchtitan_command
from launcher.extras.own_command.parsing.command_parser import settings_from_command
from launcher.train.runtime.torchft_records import StepOffset
from launcher.train.runtime.torchtitan_program import TRAINER_FILES, find_running_trainer
from tests.support.events import add_event, add_quorum, state_after_full_restart

TRAINER = (
    "-m torchtitan.experiments.ft.train --fault_tolerance.enable --fault_tolerance.replica_id={replica} "
    "--fault_tolerance.group_size={replicas}"
)


def check(command: str, replicas: int = 2) -> list[str]:
    options = {**settings_from_command(shlex.split(command), {}), "replicas": str(replicas)}
    return torchtitan_command.check_torchtitan_command(merge_layers(("command line", options)))


@pytest.fixture(autouse=True)
def torchrun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torchrun").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.chdir(tmp_path)
    Path("ddp.toml").write_text("[parallelism]\ndata_parallel_replicate_degree = 8\n")
    Path("diloco.toml").write_text('[fault_tolerance]\nsemi_sync_method = "diloco"\n')
    Path("published.toml").write_text('[checkpoint]\ninitial_load_path = "llama"\n')


@pytest.mark.parametrize(
    ("ranks", "flags"),
    [
        ("", ""),
        ("--nproc-per-node 1", ""),
        ("--nproc-per-node 8", "--job.config_file ddp.toml"),
        ("--nproc_per_node=4", "--parallelism.tensor-parallel-degree 4"),
        (
            "--nproc-per-node 2 --nnodes 2",
            "--parallelism.tensor_parallel_degree=2 --parallelism.pipeline_parallel_degree=2",
        ),
    ],
)
def test_torchtitan_command_with_several_groups_but_no_fsdp_is_rejected(ranks: str, flags: str) -> None:
    with pytest.raises(UsageError, match=r"each group would train a separate model.*submit FILE.toml --replicas 2"):
        check(f"torchrun {ranks} {TRAINER} {flags}")
    check(f"torchrun {ranks} {TRAINER} {flags}", replicas=1)


@pytest.mark.parametrize(
    ("ranks", "flags"),
    [
        ("--nproc-per-node 2", ""),
        ("--nproc-per-node gpu", ""),
        ("--nproc-per-node 1 --nnodes 2", ""),
        ("--nproc-per-node 1", "--fault_tolerance.semi_sync_method local_sgd"),
        ("--nproc-per-node 1", "--job.config_file=diloco.toml"),
        ("--nproc-per-node 1", "--job.config_file=/only/in/the/image.toml"),
        ("--nproc-per-node 8", "--job.config_file ddp.toml --parallelism.data_parallel_replicate_degree 2"),
    ],
)
def test_torchtitan_command_whose_groups_may_exchange_gradients_is_accepted(ranks: str, flags: str) -> None:
    assert all(line.startswith("warning: ") for line in check(f"torchrun {ranks} {TRAINER} {flags}"))


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", ["keep_latest_k"]),
        ("--job.config_file published.toml", ["keep_latest_k", "initial_load_path"]),
        ("--checkpoint.initial_load_in_hf", ["keep_latest_k", "initial_load_in_hf"]),
        ("--checkpoint.initial_load_path x --checkpoint.no-enable-ft-dataloader-checkpoints", []),
    ],
)
def test_torchtitan_command_gets_warnings_about_known_checkpoint_bugs(flags: str, expected: list[str]) -> None:
    warnings = check(f"torchrun --nproc-per-node 8 {TRAINER} {flags}", replicas=1)
    assert all(key in warning for key, warning in zip(expected, warnings, strict=True))


@pytest.mark.parametrize("config", ["--config llama3_torchft_replica_{replica}", "--config=llama3_8b"])
def test_torchtitan_0_4_command_without_fsdp_is_accepted_without_warnings(config: str) -> None:
    assert check(f"torchrun --nproc-per-node 1 -m torchtitan.train --module recipes.llama3 {config}") == []


@pytest.mark.parametrize("script", ["/home/me/torchtitan/train.sh", "/home/me/torchtitan_runs/train.py"])
def test_torchtitan_command_check_ignores_other_scripts_in_a_torchtitan_directory(script: str) -> None:
    assert check(f"bash {script}") == []


def during_step(version: int, completed: int, action: Callable[[], Any], *modules: Any, **options: Any) -> Any:
    """Call ``action`` from a stand-in for the training loop of the given entry in TRAINER_FILES."""
    defaults = {"enable": True, "group_size": 2, "semi_sync_method": None, "sync_steps": 10, "num_fragments": 2}
    config = SimpleNamespace(fault_tolerance=SimpleNamespace(**defaults | options))
    parts = [SimpleNamespace(modules=lambda: modules)]
    trainer = (
        SimpleNamespace(step=completed + 1, job_config=config, model_parts=parts),
        SimpleNamespace(config=config, engine=SimpleNamespace(num_completed_steps=completed, model_parts=parts)),
    )[version]

    def train(self: Any) -> Any:
        return action()

    train.__code__ = train.__code__.replace(co_filename=f"/site-packages/{TRAINER_FILES[version]}")
    return train(trainer)


@pytest.mark.parametrize("version", [0, 1])
@pytest.mark.parametrize(("method", "step"), [(None, 49), ("local_sgd", 4), ("diloco", 9)])
def test_step_offset_converts_torchft_event_steps_to_torchtitan_trainer_steps(
    version: int, method: str | None, step: int
) -> None:
    offset = StepOffset()
    commit = during_step(version, 49, lambda: offset.apply("commit", {"step": 0}), semi_sync_method=method)
    assert commit == {"step": step, "step_offset": step}
    assert offset.apply("quorum", {"step": 1})["step"] == step + 1


def test_step_offset_leaves_events_unchanged_outside_a_torchtitan_trainer() -> None:
    assert StepOffset().apply("commit", {"step": 3}) == {"step": 3}


def test_torchtitan_groups_count_as_training_separately_unless_they_use_fsdp_or_diloco() -> None:
    sharded = SimpleNamespace(set_all_reduce_hook=None)
    assert during_step(0, 0, find_running_trainer, object()).groups_train_separately
    assert not during_step(0, 0, find_running_trainer, object(), sharded).groups_train_separately
    assert not during_step(0, 0, find_running_trainer, group_size=1).groups_train_separately
    assert not during_step(0, 0, find_running_trainer, semi_sync_method="diloco").groups_train_separately


def test_monitor_shows_torchtitan_trainer_step_after_a_resume() -> None:
    state = state_after_full_restart()
    notice = add_event(state, 131.0, "commit", 0, rank=0, step=15, step_offset=15, committed=True)
    assert "RECOVERED: commits again at step 16" in notice
    assert "at step 16" in add_quorum(state, 132.0, 0, step=1)
