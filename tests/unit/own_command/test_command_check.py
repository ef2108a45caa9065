"""Tests of `launcher/own_command/command_check.py`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.job_script import conflicting_flags
from launcher.own_command import command_check
from launcher.own_command.command_parser import settings_from_command
from launcher.settings import Settings, merge_layers
from tests.support.command_programs import programs

__all__ = ["programs"]


def test_a_range_of_nodes_means_what_torchrun_means(monkeypatch: pytest.MonkeyPatch) -> None:
    def found(nnodes: str, **more: str) -> Settings:
        words = ["torchrun", "--nnodes", nnodes, "--nproc-per-node", "8", "train.py"]
        return merge_layers(("command line", {**settings_from_command(words, {}), **more}))

    flags = found("6:8").to_sbatch_flags()
    assert {"--nodes=6-8", "--no-kill"} < {*flags}
    assert "--ntasks-per-node" in conflicting_flags(flags, {}), (
        "with a number of tasks, Slurm gives six of eight free nodes"
    )
    for nnodes in ("8", "8:8"):
        assert "--nodes=8" in found(nnodes).to_sbatch_flags()
        assert "--ntasks-per-node" not in conflicting_flags(found(nnodes).to_sbatch_flags(), {})
        assert "--no-kill" not in found(nnodes).to_sbatch_flags()
        assert {"--nodes=8-9", "--no-kill"} < {*found(nnodes, spare_nodes="1").to_sbatch_flags()}
    assert "--nodes=8" in found("6:8", replicas="2").to_sbatch_flags(), "ranks of two groups train in pairs"

    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")
    told = ["\n".join(command_check.check_script(found("6:8", **more)).messages) for more in ({}, {"replicas": "2"})]
    assert "trains on 6 to 8 nodes" in told[0]
    assert "a step has fewer samples" in told[0]
    assert "each replica group uses 8 nodes" in told[1]
    assert not [line for line in command_check.check_script(found("8")).messages if "nodes" in line]


def test_a_script_whose_srun_wants_more_nodes_than_the_job_has_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")
    Path("slurm_train.sh").write_text("#!/bin/sh\nsrun --ntasks=4 --ntasks-per-node=2 python train.py\n")
    Path("slurm_train.sh").chmod(0o755)
    words = ["./slurm_train.sh"]
    for more, is_told in ({}, True), ({"nodes_per_replica": "2"}, False):
        settings = merge_layers(("command line", {**settings_from_command(words, {}), **more}))
        assert ("--nodes-per-replica 2" in " ".join(command_check.check_script(settings).messages)) is is_told


@pytest.mark.parametrize("program", ["-m torchtitan.experiments.ft.train", "my_titan.py --fault_tolerance.enable"])
def test_torchtitans_own_trainer_must_know_its_replica_group(monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    Path("my_titan.py").touch()
    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")

    def check(more: str = "", **options: str) -> None:
        words = shlex.split(f"torchrun --nproc-per-node 8 {program} {more}")
        command_check.check_script(merge_layers(("command line", {**settings_from_command(words, {}), **options})))

    with pytest.raises(UsageError, match=r"--replicas 2 --trainer torchtitan`, or add .*replica_id=\{replica\}"):
        check(replicas="2")
    check("--fault_tolerance.replica_id {replica} --fault_tolerance.group_size {replicas}", replicas="2")
    check()
