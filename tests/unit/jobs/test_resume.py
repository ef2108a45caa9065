"""Resuming from the checkpoints of earlier runs."""

from __future__ import annotations

import getpass
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.locks import acquire_lock
from launcher.jobs import local
from launcher.jobs.resume import resolve_run_settings
from launcher.run.directory import Outputs, RunDir
from tests.support.checkpoint_runs import run_with_checkpoints
from tests.support.data_files import write_checkpoint
from tests.support.runs import MANIFEST


def test_resume_from_plain_torchtitan_folder_uses_latest_or_given_step_and_rejects_skip_steps(tmp_path: Path) -> None:
    for step in (4, 20):
        write_checkpoint(tmp_path / "checkpoint" / f"step-{step}", "layers.0.weight")
    for source, step in (tmp_path, 20), (tmp_path / "checkpoint" / "step-4", 4):
        settings = resolve_run_settings({"flags": ["--training.steps=900"], "replicas": 2}, {}, "", str(source))
        assert settings.flags == [
            f"--checkpoint.initial_load_path={tmp_path}/checkpoint/step-{step}",
            "--checkpoint.no_initial_load_model_only",
            "--training.steps=900",
        ]

    with pytest.raises(UsageError, match="remove --skip-steps"):
        resolve_run_settings({"replicas": 2}, {}, "", str(tmp_path), skip_steps=3)


def test_resume_inherits_settings_and_latest_checkpoint_of_the_run(tmp_path: Path) -> None:
    flags = ("--training.steps=500", "--checkpoint.enable")
    run = run_with_checkpoints(
        tmp_path,
        replace(MANIFEST, group_size=4, ranks_per_group=16, nodes_per_group=2, extra_args=flags,
                hardware={"device": "cpu", "partition": "old"}),
    )  # fmt: skip
    env = {"TFT_OUTPUTS": str(tmp_path), "TFT_EXTRA_ARGS": "--checkpoint.initial_load_path=/of/the/old/run"}

    settings = resolve_run_settings({"flags": ["--training.steps=900"]}, env, "h100", "50")

    assert (settings.config, settings.replicas, settings.nodes_per_replica) == (run.config, 4, 2)
    assert (settings.local_world_size, settings.partition, settings.device) == (8, "h100", "cpu")
    assert settings.flags == [
        *flags,
        env["TFT_EXTRA_ARGS"],
        f"--checkpoint.initial_load_path={run.path}/checkpoint/step-100",
        "--checkpoint.no_initial_load_model_only",
        "--training.steps=900",
    ]
    assert resolve_run_settings({"replicas": 6}, env, "", "tft-50").replicas == 6

    with pytest.raises(UsageError, match="add --nodes-per-replica 1"):  # The node count is inherited from the old run.
        local.start_local_run(settings, env, print)
    assert resolve_run_settings({"nodes_per_replica": 1}, env, "", "50").nodes_per_replica == 1


@pytest.mark.parametrize(
    ("source", "step"), [("checkpoint/step-50", 50), ("checkpoint/step-50/", 50), ("checkpoint", 100), ("", 100)]
)
def test_resume_accepts_a_run_or_checkpoint_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, step: int
) -> None:
    run = run_with_checkpoints(tmp_path, MANIFEST)
    write_checkpoint(run.checkpoints / "step-50")
    monkeypatch.chdir(run.path)
    for name in (f"{run.path}/{source}", source or "."):
        settings = resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", name)
        assert f"--checkpoint.initial_load_path={run.checkpoints}/step-{step}" in settings.flags


def test_resume_rejects_run_without_checkpoint(run: RunDir, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"checkpoint\.enable is off"):
        resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50")


def test_resume_rejects_run_of_a_custom_script(tmp_path: Path) -> None:
    Outputs(tmp_path).run_for_array(50).create(replace(MANIFEST, script="my_train.py", config=""))
    with pytest.raises(UsageError, match=r"my_train\.py manages its own checkpoints\. To resume, submit it again"):
        resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50")


def test_resume_keeps_the_global_batch_size(tmp_path: Path) -> None:
    config = tmp_path / "c.toml"
    config.write_text("[training]\nseq_len = 128\n")
    run_with_checkpoints(tmp_path, replace(MANIFEST, micro_batches=8, tokens_per_step=2048), config)

    settings = resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50")

    assert settings.flags[0] == "--training.global_batch_size=16"


def test_resume_uses_one_rank_per_gpu_of_the_new_nodes(tmp_path: Path) -> None:
    run_with_checkpoints(tmp_path, replace(MANIFEST, ranks_per_group=8))
    assert resolve_run_settings({"gpus_per_node": 4}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50").local_world_size == 4


def test_initial_weights_folder_also_supplies_the_tokenizer_if_it_contains_one(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").touch()
    load_flags = [f"--checkpoint.initial_load_path={tmp_path}", "--checkpoint.initial_load_model_only"]
    assert resolve_run_settings({"flags": "--training.steps=9"}, {}, "", weights=tmp_path).flags == [
        *load_flags,
        "--training.steps=9",
    ]

    (tmp_path / "tokenizer.json").touch()
    assert resolve_run_settings({}, {}, "", weights=tmp_path).flags == [
        *load_flags,
        f"--model.hf_assets_path={tmp_path}",
    ]


def test_loading_checkpoint_with_separate_output_layer_disables_tied_embeddings(tmp_path: Path) -> None:
    """The checkpoint has a separate output layer, which the new config would replace with the embeddings."""
    checkpoint = tmp_path / "step-5"
    write_checkpoint(checkpoint, "model.output.weight")
    config = tmp_path / "c.toml"
    untie_flag = "--model.sizes.no_tied_embeddings"
    for tied, expected in (("true", untie_flag), ("false", "--checkpoint.initial_load_model_only")):
        config.write_text(f"[model.sizes]\ntied_embeddings = {tied}\n")
        assert resolve_run_settings({"config": config}, {}, "", weights=checkpoint).flags[-1] == expected

    config.write_text(f"[checkpoint]\ninitial_load_path = '{checkpoint}'\n[model.sizes]\ntied_embeddings = true\n")
    assert resolve_run_settings({"config": config}, {}, "").flags == [untie_flag]


def test_initial_weights_folder_without_weight_files_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"no weights in .*; specify a folder"):
        resolve_run_settings({}, {}, "", weights=tmp_path)


def test_resume_cannot_be_combined_with_initial_weights(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be combined with --from"):
        resolve_run_settings({}, {}, "", "50", weights=tmp_path)


def test_resume_warns_only_while_the_old_run_is_active(tmp_path: Path) -> None:
    run = run_with_checkpoints(tmp_path, MANIFEST)
    warnings: list[str] = []
    with acquire_lock(run.local_lock) or pytest.fail("the lock is taken"):
        resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50_1", warnings.append)
    assert [f"cancel {run.cli_argument}`" in line for line in warnings] == [True]
    resolve_run_settings({}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50", pytest.fail)


@pytest.mark.parametrize("is_own", [True, False])
def test_resume_keeps_settings_that_affect_the_result_and_the_users_own_slurm_requests(tmp_path, is_own) -> None:
    requests = {"account": "team", "partition": "gpu", "qos": "low", "time_limit": "01:17:00"}
    user = getpass.getuser() if is_own else "another"
    run_with_checkpoints(
        tmp_path, replace(MANIFEST, submitted_by=user, slurm_requests=requests, recorded={"sums": "bfloat16"})
    )
    settings = resolve_run_settings({"qos": "high"}, {"TFT_OUTPUTS": str(tmp_path)}, "", "50")
    expected = (requests if is_own else {}) | {"qos": "high", "sums": "bfloat16"}
    assert settings.model_dump(include={*requests, "sums"}, exclude_defaults=True) == expected
