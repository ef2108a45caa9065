"""Tests of `launcher/node/launch_spec.py`."""

from __future__ import annotations

import importlib.util
import json
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.node.launch_spec import SCRIPT_MODULE, TRAINER_MODULE, LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.own_command import argv_and_env, saved_checkpoints
from launcher.train.hooks.saved_files import SaveRecord
from tests.support.task_start import env, join_task, launch_spec_of

__all__ = ["env", "join_task"]


#: What torchrun 2.13 sets for each process.
TORCHRUN = [
    "RANK",
    "GROUP_RANK",
    "ROLE_RANK",
    "ROLE_NAME",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "WORLD_SIZE",
    "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_MAX_RESTARTS",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_USE_AGENT_STORE",
    "TORCHELASTIC_ERROR_FILE",
]
DILOCO = {"TFT_METHOD": "diloco", "TFT_EXTRA_ARGS": "--fault_tolerance.sync_steps=11"}


def test_the_trainer_is_told_its_run_and_its_place_in_it(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    place = join_task(env)

    got = launch_spec_of(place, env)

    assert got.entry == TRAINER_MODULE
    assert got.flags == [
        f"--job.config_file={place.run.config}",
        f"--job.dump_folder={place.run.path}",
        "--fault_tolerance.process_group=auto",
        "--job.custom_config_module=torchtitan.components.ft.config",
        "--fault_tolerance.enable",
        "--fault_tolerance.replica_id=1",
        "--fault_tolerance.group_size=4",
    ]
    assert (got.ranks, got.folder) == (8, str(place.run.rank_log_dir(1, 2)))


def test_a_rank_is_told_its_place_and_keeps_the_settings_of_the_user(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    env |= {"TORCHFT_TIMEOUT_SEC": "7", "TFT_INTERFACE": "lo", "TFT_INTERFACES": "ib1,ib2", "NCCL_SOCKET_IFNAME": "ib0"}
    place = join_task(env)

    rank = launch_spec_of(place, env).rank_environment(3)

    assert set(TORCHRUN) <= set(rank)
    expected = {
        "TORCHFT_LIGHTHOUSE": "http://127.0.0.1:1",
        "REPLICA_GROUP_ID": "1",
        "NUM_REPLICA_GROUPS": "4",
        "JOB_ID": "tft-50",
        "TFT_ATTEMPT": "2",
        "TORCHFT_TIMEOUT_SEC": "7",
        "TORCHFT_MANAGER_PORT": "0",
        "TORCH_NCCL_ENABLE_MONITORING": "0",
        "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
        "TORCHFT_QUORUM_TIMEOUT_SEC": "43200",
        "NCCL_SOCKET_IFNAME": "ib0",
        "GLOO_SOCKET_IFNAME": "lo",
        "TFT_INTERFACES": "ib1,ib2",
        "WANDB_RUN_ID": f"tft-50-1-{int(place.manifest.created)}",
        "RANK": "3",
        "WORLD_SIZE": "8",
        "MASTER_ADDR": "worker-1",
        "MASTER_PORT": "20000",
        "ROLE_RANK": "3",
        "ROLE_WORLD_SIZE": "8",
        "TORCHELASTIC_RUN_ID": "tft-50-1",
        "TORCHELASTIC_RESTART_COUNT": "1",
    }
    assert expected.items() <= rank.items()


@pytest.mark.parametrize(
    ("flags", "users", "expected"),
    [
        ("", {}, {"PYTORCH_ALLOC_CONF": "expandable_segments:True", "NCCL_ALGO": None}),
        ("", {"PYTORCH_CUDA_ALLOC_CONF": "max_split_size_mb:64"}, {"PYTORCH_ALLOC_CONF": None}),
        ("", {}, {"TORCH_DIST_USE_NCCL2": "0"}),
        ("", {"TORCH_DIST_USE_NCCL2": "1"}, {"TORCH_DIST_USE_NCCL2": "1"}),
        (
            "--debug.deterministic",
            {"NCCL_ALGO": "Tree"},
            {"NCCL_ALGO": "Tree", "NCCL_PROTO": "Simple", "CUBLAS_WORKSPACE_CONFIG": ":4096:8"},
        ),
        ("--debug.deterministic", {"TFT_DEVICE": "cpu"}, {"NCCL_ALGO": None, "PYTORCH_ALLOC_CONF": None}),
    ],
)
def test_gpus_have_the_settings_that_they_need_and_the_users_own_win(
    env: dict[str, str],
    join_task: Callable[..., TaskContext],
    flags: str,
    users: dict[str, str],
    expected: dict[str, str | None],
) -> None:
    env |= {"TFT_EXTRA_ARGS": flags, **users}
    rank = launch_spec_of(join_task(env), env).rank_environment(0)
    assert {name: rank.get(name) for name in expected} == expected


def test_wandb_is_on_where_there_is_a_key(env: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    place = join_task(env)
    with_key = env | {"WANDB_API_KEY": "k"}
    assert "--metrics.enable_wandb" in launch_spec_of(place, with_key).flags

    manifest = replace(place.manifest, settings={"metrics": {"enable_wandb": False}})
    assert "--metrics.enable_wandb" not in launch_spec_of(replace(place, manifest=manifest), with_key).flags


def test_each_start_of_a_script_has_a_run_of_its_own_on_the_disk(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    """`wandb sync` may keep the last of several with one id only."""
    place = join_task(env)
    for mode, count in ("online", 1), ("offline", 2):
        base = env | {"WANDB_MODE": mode}
        ids = {build_launch_spec(place, attempt, base, "", "h:1").env["WANDB_RUN_ID"] for attempt in (1, 2)}
        assert len(ids) == count


def test_a_method_has_its_own_flags_and_the_users_win(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    env |= DILOCO
    place = join_task(env)

    got = launch_spec_of(place, env)

    assert (place.manifest.method, place.manifest.sync_every) == ("diloco", 11)
    steps = [flag for flag in got.flags if flag.startswith("--fault_tolerance.sync_steps")]
    assert steps[-1] == "--fault_tolerance.sync_steps=11", "the user's own are the last"
    assert got.env["TORCHFT_TIMEOUT_SEC"] == "600", "a sum may take minutes longer for one rank than for another"


def test_a_script_of_the_users_own_gets_its_arguments_unchanged(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    script = ["my train.py", "--n", "", 'it\'s a "test"', "new\nline", "$(touch oops) $$", "ünï→", "--", "-h"]
    Path(script[0]).write_text("print('ü')\n")

    place = join_task(env, *script)

    assert json.loads(place.run.manifest_path.read_text())["script_args"] == script[1:]
    got = launch_spec_of(place, env)
    assert (got.entry, got.flags) == (SCRIPT_MODULE, script)


def test_a_rank_has_every_variable_that_torchrun_gives(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    torch = importlib.util.find_spec("torch")  # its import takes seconds
    agent = Path(str(torch and torch.origin)).parent / "distributed/elastic/agent/server/local_elastic_agent.py"
    theirs = set(re.findall(r'"([A-Z_]+)": (?:str\(|spec)', agent.read_text()))
    assert len(theirs) > 12

    assert theirs <= launch_spec_of(join_task(env), env).rank_environment(0).keys()


def test_flags_for_later_starts_follow_a_checkpoint(env: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    Path("train.py").touch()
    place = join_task(
        {**env, "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1", "TFT_RESUME_ARGS": "--init_from=resume"}, "train.py"
    )
    first, second = (place.run.rank_log_dir(1, number) for number in (1, 2))
    first.mkdir(parents=True)
    second.mkdir()

    def begun(number: int) -> LaunchSpec:
        return argv_and_env.prepare_command_launch(launch_spec_of(place, env), place, number, env)

    assert (begun(3).flags, begun(3).resume_flags) == (["train.py"], [])

    for rank in "01":  # each with a file of its own
        Path(rank).write_text("weights")
        files = {str(Path(rank).absolute()): Path(rank).stat().st_ino}
        SaveRecord(step=20, at=20, files=files).write(str(first / f"{rank}-7.saved"))
    (first / "2-7.saved").write_text("{")  # the disk was full
    assert (begun(3).flags, begun(3).resume_flags) == (["train.py"], ["--init_from=resume"])
    found = saved_checkpoints.latest_save(place.run, 1, 3)
    assert (found.step, found.checkpoint, len(found.files)) == (20, str(Path("0").absolute()), 2)
    assert saved_checkpoints.latest_save(place.run, 1, 1) == SaveRecord(), "this start is the first one"

    for record in (*first.glob("*.saved"), *place.run.path.glob("ranks/*/newest")):
        record.unlink()
    place.run.events(1).write_text('{"t":1.0,"kind":"metrics","replica":1,"loss":2.5}\n')
    assert begun(3).resume_flags == ["--init_from=resume"], "it trains, and nobody tells of its checkpoints"
