"""Tests of `launcher/extras/own_command/command_check.py`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.sbatch_inputs import to_sbatch_flags
from launcher.config.setting_layers import merge_layers
from launcher.config.settings import Settings
from launcher.extras.own_command import command_check
from launcher.extras.own_command.parsing.command_parser import settings_from_command
from launcher.slurm.job_script import conflicting_flags

pytestmark = pytest.mark.usefixtures("programs")


def test_nnodes_range_becomes_slurm_node_range_for_one_replica_group_and_its_maximum_for_several(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def settings_for(nnodes: str, **extra: str) -> Settings:
        words = ["torchrun", "--nnodes", nnodes, "--nproc-per-node", "8", "train.py"]
        return merge_layers(("command line", {**settings_from_command(words, {}), **extra}))

    flags = to_sbatch_flags(settings_for("6:8"))
    assert {"--nodes=6-8", "--no-kill"} < {*flags}
    assert "--ntasks-per-node" in conflicting_flags(flags, {}), (
        "with a task count, Slurm allocates only six of eight free nodes"
    )
    for nnodes in ("8", "8:8"):
        assert "--nodes=8" in to_sbatch_flags(settings_for(nnodes))
        assert "--ntasks-per-node" not in conflicting_flags(to_sbatch_flags(settings_for(nnodes)), {})
        assert "--no-kill" not in to_sbatch_flags(settings_for(nnodes))
        assert {"--nodes=8-9", "--no-kill"} < {*to_sbatch_flags(settings_for(nnodes, spare_nodes="1"))}
    assert "--nodes=8" in to_sbatch_flags(settings_for("6:8", replicas="2")), (
        "replica groups must have the same number of ranks"
    )

    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")
    messages = [
        "\n".join(command_check.check_script(settings_for("6:8", **extra)).messages)
        for extra in ({}, {"replicas": "2"})
    ]
    assert "trains on 6 to 8 nodes" in messages[0]
    assert "a step has fewer samples" in messages[0]
    assert "each replica group uses 8 nodes" in messages[1]
    assert not [line for line in command_check.check_script(settings_for("8")).messages if "nodes" in line]


def test_script_whose_srun_needs_more_nodes_than_requested_gets_nodes_per_replica_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")
    Path("slurm_train.sh").write_text("#!/bin/sh\nsrun --ntasks=4 --ntasks-per-node=2 python train.py\n")
    Path("slurm_train.sh").chmod(0o755)
    words = ["./slurm_train.sh"]
    for extra, has_hint in ({}, True), ({"nodes_per_replica": "2"}, False):
        settings = merge_layers(("command line", {**settings_from_command(words, {}), **extra}))
        assert ("--nodes-per-replica 2" in " ".join(command_check.check_script(settings).messages)) is has_hint


@pytest.mark.parametrize("program", ["-m torchtitan.experiments.ft.train", "my_titan.py --fault_tolerance.enable"])
def test_torchtitan_command_with_several_replicas_requires_replica_id_flag(
    monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    Path("my_titan.py").touch()
    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")

    def check(extra: str = "", **options: str) -> None:
        words = shlex.split(f"torchrun --nproc-per-node 8 {program} {extra}")
        command_check.check_script(merge_layers(("command line", {**settings_from_command(words, {}), **options})))

    with pytest.raises(UsageError, match=r"--replicas 2`, or add .*replica_id=\{replica\}"):
        check(replicas="2")
    check("--fault_tolerance.replica_id {replica} --fault_tolerance.group_size {replicas}", replicas="2")
    check()
