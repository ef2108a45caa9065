"""From Slurm's variables to the ranks: the run, its manifest, flags and environment, and what is refused."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.launcher_log import read_recent_events
from launcher.lighthouse.registry import Address, Claim, LighthouseDir
from launcher.lighthouse.relay import Relay
from launcher.node.task_context import TaskContext
from launcher.run import Outputs
from tests.support.fake_commands import FakeRun
from tests.support.task_start import env, join_task, launch_spec_of

__all__ = ["env", "join_task"]

DILOCO = {"TFT_METHOD": "diloco", "TFT_EXTRA_ARGS": "--fault_tolerance.sync_steps=11"}


def test_the_first_task_of_an_array_begins_a_run(
    env: dict[str, str], join_task: Callable[..., TaskContext], fake_run: FakeRun
) -> None:
    place = join_task(env)

    manifest = place.run.manifest()
    assert (place.run.name, place.replica, place.nodes, place.task_id) == ("tft-50", 1, ("worker-1",), "50_1")
    assert (manifest.group_size, manifest.ranks_per_group, manifest.steps) == (4, 8, 77)
    assert set(manifest.versions) == {"torch", "torchft-nightly", "torchtitan"}
    assert fake_run.calls == [("scontrol", "show", "config")], "only this task asks which cluster it is"


def test_the_other_tasks_of_an_array_join_the_run_of_the_first(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    first = join_task(env)
    os.remove("config.toml")

    second = join_task(env | {"SLURM_ARRAY_TASK_ID": "2"})

    assert second.manifest == first.run.manifest(), "nothing is asked again"


def test_slices_of_gpus_cannot_share_a_model(
    env: dict[str, str], join_task: Callable[..., TaskContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-1,MIG-2")
    with pytest.raises(UsageError, match="MIG"):
        join_task(env)
    assert join_task(env | {"TFT_RANKS_PER_NODE": "1"}).replica == 1


def test_a_group_that_does_not_reach_its_lighthouse_says_so_and_waits(
    env: dict[str, str], join_task: Callable[..., TaskContext], capsys: pytest.CaptureFixture[str]
) -> None:
    place = join_task(env)
    manifest = place.run.manifest()
    place.run.manifest_path.write_text(json.dumps({**asdict(manifest), "lighthouse": "http://127.0.0.1:1"}))

    assert join_task(env).replica == 1
    assert "http://127.0.0.1:1" in capsys.readouterr().err


def test_a_task_may_start_before_its_lighthouse(
    env: dict[str, str],
    join_task: Callable[..., TaskContext],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    del env["TORCHFT_LIGHTHOUSE"]
    url = f"http://127.0.0.1:{Relay(lambda: None, name='ours').port}"

    def publish(seconds: float) -> None:
        folder = LighthouseDir.for_url(Outputs(Path("outputs").absolute()), url)
        folder.publish(Address(url=url, host="h", pid=1, identity="", user="me"), "ours")

    monkeypatch.setattr("time.sleep", publish)

    assert join_task(env).manifest.lighthouse == url
    assert "no lighthouse is published" in capsys.readouterr().err


def test_the_lighthouse_learns_the_method_of_its_run(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    place = join_task(env | DILOCO)

    assert LighthouseDir.for_run(place.run, place.manifest).current_claim() == Claim(50, "diloco")


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"TFT_CONFIG": "gone.toml"}, "config file gone.toml does not exist"),
        ({"TFT_EXTRA_ARGS": "--model.hf_assets_path=gone"}, "no tokenizer in gone"),
        ({"TORCHFT_LIGHTHOUSE": "http://127.0.0.1:9"}, "cannot be reached.*lighthouse status"),
        ({"TORCHFT_LIGHTHOUSE": ""}, "(?s)no lighthouse is published.*lighthouse up"),
        ({"SLURM_ARRAY_TASK_MIN": "1", "SLURM_ARRAY_TASK_MAX": "4"}, "must be 0 to N-1"),
    ],
)
def test_what_is_missing_is_said_and_no_run_begins(
    env: dict[str, str], join_task: Callable[..., TaskContext], change: dict[str, str], says: str
) -> None:
    with pytest.raises(UsageError, match=says):
        join_task(env | change | {"TFT_START_WAIT": "0"})
    assert not list(Path().glob("outputs/torchft/tft-*"))


@pytest.fixture
def two_nodes(env: dict[str, str], fake_run: FakeRun) -> dict[str, str]:
    """The same place, for a group of two nodes."""
    fake_run.on("scontrol", "show", "hostnames", "worker-[1-2]", out="worker-1\nworker-2\n")
    return env | {"SLURM_JOB_NUM_NODES": "2", "SLURM_JOB_NODELIST": "worker-[1-2]"}


def test_a_group_may_have_several_nodes(two_nodes: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    place = join_task(two_nodes)
    other = launch_spec_of(place, two_nodes).for_node(1)
    assert (other.node_label, other.rank_environment(0)["RANK"]) == ("worker-2", "8")
    assert other.env["TFT_EVENTS"].endswith("/tft-50_1.node-1.events.jsonl")


def test_a_group_of_another_shape_is_refused_for_good(
    two_nodes: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    place = join_task(two_nodes)

    with pytest.raises(UsageError, match=r"export TFT_RANKS_PER_NODE=8.*--nodes=2"):
        join_task(two_nodes | {"SLURM_JOB_NUM_NODES": "1"})

    assert read_recent_events(place.run.events(1))[-1].get("next") == "given up", "the guardian leaves it so"


@pytest.mark.parametrize("marker", ["ending.json", "finished.json"])
def test_a_late_task_of_an_ended_run_does_not_claim_the_lighthouse(
    env: dict[str, str], join_task: Callable[..., TaskContext], monkeypatch: pytest.MonkeyPatch, marker: str
) -> None:
    (join_task(env).run.path / marker).touch()
    monkeypatch.setattr(LighthouseDir, "claim", lambda *_: pytest.fail("the next run may need the lighthouse"))
    assert join_task(env).run.has_ended()


def test_a_task_that_was_submitted_by_mistake_leaves_its_group_alone(
    two_nodes: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    place = join_task(two_nodes)

    with pytest.raises(UsageError, match="has 1 nodes"):
        join_task(two_nodes | {"SLURM_JOB_NUM_NODES": "1", "TFT_RUN": "tft-50", "SLURM_ARRAY_JOB_ID": "61"})

    assert read_recent_events(place.run.events(1)) == []


def test_a_run_may_grow(two_nodes: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    join_task(two_nodes)

    assert join_task(two_nodes | {"SLURM_ARRAY_TASK_ID": "7"}).replica == 7


def test_a_script_that_is_not_there_is_named(env: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    with pytest.raises(UsageError, match=r"script not found: 'my train\.py'"):
        join_task(env, "my train.py")
