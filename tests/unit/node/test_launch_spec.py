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

from launcher.extras.hooks.saved_files import SaveRecord
from launcher.extras.own_command.processes import argv_and_env
from launcher.extras.own_command.saves import saved_checkpoints
from launcher.node.launch_spec import SCRIPT_MODULE, TRAINER_MODULE, LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext
from tests.support.task_start import launch_spec_of

#: What torchrun 2.13 sets for each process.
TORCHRUN_VARIABLES = [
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


def test_trainer_flags_identify_run_and_replica_group(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    context = join_task(env)

    spec = launch_spec_of(context, env)

    assert spec.entry == TRAINER_MODULE
    assert spec.flags == [
        f"--job.config_file={context.run.config}",
        f"--job.dump_folder={context.run.path}",
        "--fault_tolerance.process_group=auto",
        "--job.custom_config_module=torchtitan.components.ft.config",
        "--checkpoint.enable",
        "--checkpoint.keep_latest_k=3",
        "--fault_tolerance.enable",
        "--fault_tolerance.replica_id=1",
        "--fault_tolerance.group_size=4",
    ]
    assert (spec.ranks, spec.folder) == (8, str(context.run.rank_log_dir(1, 2)))


def test_rank_environment_identifies_run_group_and_rank_and_keeps_user_values(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    env |= {"TORCHFT_TIMEOUT_SEC": "7", "TFT_INTERFACE": "lo", "TFT_INTERFACES": "ib1,ib2", "NCCL_SOCKET_IFNAME": "ib0"}
    context = join_task(env)

    rank_env = launch_spec_of(context, env).rank_environment(3)

    assert set(TORCHRUN_VARIABLES) <= set(rank_env)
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
        "TFT_KEY_FILE": str(context.run.port_key),
        "WANDB_RUN_ID": f"tft-50-1-{int(context.manifest.created)}",
        "RANK": "3",
        "WORLD_SIZE": "8",
        "MASTER_ADDR": "worker-1",
        "MASTER_PORT": "20000",
        "ROLE_RANK": "3",
        "ROLE_WORLD_SIZE": "8",
        "TORCHELASTIC_RUN_ID": "tft-50-1",
        "TORCHELASTIC_RESTART_COUNT": "1",
    }
    assert expected.items() <= rank_env.items()


@pytest.mark.parametrize(
    ("flags", "user_env", "expected"),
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
def test_rank_environment_gets_gpu_default_variables_unless_user_sets_them(
    env: dict[str, str],
    join_task: Callable[..., TaskContext],
    flags: str,
    user_env: dict[str, str],
    expected: dict[str, str | None],
) -> None:
    env |= {"TFT_EXTRA_ARGS": flags, **user_env}
    rank_env = launch_spec_of(join_task(env), env).rank_environment(0)
    assert {name: rank_env.get(name) for name in expected} == expected


def test_wandb_is_enabled_by_api_key_unless_config_disables_it(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    context = join_task(env)
    with_key = env | {"WANDB_API_KEY": "k"}
    assert "--metrics.enable_wandb" in launch_spec_of(context, with_key).flags

    manifest = replace(context.manifest, settings={"metrics": {"enable_wandb": False}})
    assert "--metrics.enable_wandb" not in launch_spec_of(replace(context, manifest=manifest), with_key).flags


def test_offline_wandb_gets_a_run_id_per_attempt(env: dict[str, str], join_task: Callable[..., TaskContext]) -> None:
    """`wandb sync` may keep only the last of several offline runs with the same ID."""
    context = join_task(env)
    for mode, count in ("online", 1), ("offline", 2):
        base = env | {"WANDB_MODE": mode}
        ids = {build_launch_spec(context, attempt, base, "", "h:1").env["WANDB_RUN_ID"] for attempt in (1, 2)}
        assert len(ids) == count


def test_diloco_launch_spec_has_600_s_torchft_timeout_and_passes_user_sync_steps_last(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    env |= DILOCO
    context = join_task(env)

    spec = launch_spec_of(context, env)

    assert (context.manifest.method, context.manifest.sync_every) == ("diloco", 11)
    steps = [flag for flag in spec.flags if flag.startswith("--fault_tolerance.sync_steps")]
    assert steps[-1] == "--fault_tolerance.sync_steps=11", "the user's flags come last"
    assert spec.env["TORCHFT_TIMEOUT_SEC"] == "600", "a sum may take minutes longer for one rank than for another"


def test_user_script_arguments_reach_manifest_and_launch_spec_unchanged(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    script = ["my train.py", "--n", "", 'it\'s a "test"', "new\nline", "$(touch oops) $$", "ünï→", "--", "-h"]
    Path(script[0]).write_text("print('ü')\n")

    context = join_task(env, *script)

    assert json.loads(context.run.manifest_path.read_text())["script_args"] == script[1:]
    spec = launch_spec_of(context, env)
    assert (spec.entry, spec.flags) == (SCRIPT_MODULE, script)


def test_rank_environment_has_every_torchrun_variable(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    torch = importlib.util.find_spec("torch")  # its import takes seconds
    agent = Path(str(torch and torch.origin)).parent / "distributed/elastic/agent/server/local_elastic_agent.py"
    torchrun_variables = set(re.findall(r'"([A-Z_]+)": (?:str\(|spec)', agent.read_text()))
    assert len(torchrun_variables) > 12

    assert torchrun_variables <= launch_spec_of(join_task(env), env).rank_environment(0).keys()


def test_user_command_gets_resume_args_only_after_earlier_attempt_saved_or_trained(
    env: dict[str, str], join_task: Callable[..., TaskContext]
) -> None:
    Path("train.py").touch()
    context = join_task(
        {**env, "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1", "TFT_RESUME_ARGS": "--init_from=resume"}, "train.py"
    )
    first, second = (context.run.rank_log_dir(1, number) for number in (1, 2))
    first.mkdir(parents=True)
    second.mkdir()

    def prepare_attempt(number: int) -> LaunchSpec:
        return argv_and_env.prepare_command_launch(launch_spec_of(context, env), context, number, env)

    assert (prepare_attempt(3).flags, prepare_attempt(3).resume_flags) == (["train.py"], [])

    for rank_name in "01":  # Each rank saves a separate file.
        Path(rank_name).write_text("weights")
        files = {str(Path(rank_name).absolute()): Path(rank_name).stat().st_ino}
        SaveRecord(step=20, at=20, files=files).write(str(first / f"{rank_name}-7.saved"))
    (first / "2-7.saved").write_text("{")  # the disk was full
    assert (prepare_attempt(3).flags, prepare_attempt(3).resume_flags) == (["train.py"], ["--init_from=resume"])
    latest_save = saved_checkpoints.latest_save(context.run, 1, 3)
    assert (latest_save.step, latest_save.checkpoint, len(latest_save.files)) == (20, str(Path("0").absolute()), 2)
    assert saved_checkpoints.latest_save(context.run, 1, 1) == SaveRecord(), "the first attempt has no earlier save"

    for record in (*first.glob("*.saved"), *context.run.path.glob("ranks/*/newest")):
        record.unlink()
    context.run.events(1).write_text('{"t":1.0,"kind":"metrics","replica":1,"loss":2.5}\n')
    assert prepare_attempt(3).resume_flags == ["--init_from=resume"], (
        "the script has trained, but reports no checkpoints"
    )
