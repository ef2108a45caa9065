"""From Slurm's variables to the ranks: the run, its manifest, flags and environment, and what is refused."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.launcher_log import read_recent_events
from launcher.lighthouse.registry import Address, Claim, LighthouseDir
from launcher.lighthouse.relay import Relay
from launcher.node.launch_spec import SCRIPT_MODULE, TRAINER_MODULE, LaunchSpec, build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.own_command import argv_and_env, saved_checkpoints
from launcher.replica_group.join import join_run
from launcher.run import Outputs
from launcher.slurm import Slurm
from launcher.train.hooks.saved_files import SaveRecord
from tests.support.data_files import write_tokens
from tests.support.fake_commands import FakeRun

TASK = {
    "SLURM_ARRAY_JOB_ID": "50",
    "SLURM_ARRAY_TASK_ID": "1",
    "SLURM_ARRAY_TASK_COUNT": "4",
    "SLURM_ARRAY_TASK_MIN": "0",
    "SLURM_ARRAY_TASK_MAX": "3",
    "SLURMD_NODENAME": "worker-1",
    "SLURM_GPUS_ON_NODE": "8",
}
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
CONFIG = """
[model]
hf_assets_path = "tokenizer"
[training]
dataset_path = "corpus"
steps = 77
"""


@pytest.fixture
def env(hostile: Path, lighthouse_url: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """A complete place to start a replica group in, at a hostile path."""
    monkeypatch.chdir(hostile)
    Path("config.toml").write_text(CONFIG)
    Path("tokenizer").mkdir()
    Path("tokenizer/tokenizer.json").write_text("{}")
    write_tokens(Path("corpus/a"), [1] * 2049)
    return {**TASK, "TFT_CONFIG": "config.toml", "TORCHFT_LIGHTHOUSE": lighthouse_url}


@pytest.fixture
def joined(fake_run: FakeRun) -> Callable[..., TaskContext]:
    fake_run.on("squeue")
    return lambda env, *script: join_run(env, Slurm(fake_run), script)


def start(place: TaskContext, env: dict[str, str]) -> LaunchSpec:
    return build_launch_spec(place, 2, env, "http://127.0.0.1:1", "worker-1:20000")


def test_the_first_task_of_an_array_begins_a_run(
    env: dict[str, str], joined: Callable[..., TaskContext], fake_run: FakeRun
) -> None:
    place = joined(env)

    manifest = place.run.manifest()
    assert (place.run.name, place.replica, place.nodes, place.task_id) == ("tft-50", 1, ("worker-1",), "50_1")
    assert (manifest.group_size, manifest.ranks_per_group, manifest.steps) == (4, 8, 77)
    assert set(manifest.versions) == {"torch", "torchft-nightly", "torchtitan"}
    assert fake_run.calls == [("scontrol", "show", "config")], "only this task asks which cluster it is"


def test_the_other_tasks_of_an_array_join_the_run_of_the_first(
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    first = joined(env)
    os.remove("config.toml")

    second = joined(env | {"SLURM_ARRAY_TASK_ID": "2"})

    assert second.manifest == first.run.manifest(), "nothing is asked again"


def test_slices_of_gpus_cannot_share_a_model(
    env: dict[str, str], joined: Callable[..., TaskContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-1,MIG-2")
    with pytest.raises(UsageError, match="MIG"):
        joined(env)
    assert joined(env | {"TFT_RANKS_PER_NODE": "1"}).replica == 1


def test_a_group_that_does_not_reach_its_lighthouse_says_so_and_waits(
    env: dict[str, str], joined: Callable[..., TaskContext], capsys: pytest.CaptureFixture[str]
) -> None:
    place = joined(env)
    manifest = place.run.manifest()
    place.run.manifest_path.write_text(json.dumps({**asdict(manifest), "lighthouse": "http://127.0.0.1:1"}))

    assert joined(env).replica == 1
    assert "http://127.0.0.1:1" in capsys.readouterr().err


def test_a_task_may_start_before_its_lighthouse(
    env: dict[str, str],
    joined: Callable[..., TaskContext],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    del env["TORCHFT_LIGHTHOUSE"]
    url = f"http://127.0.0.1:{Relay(lambda: None, name='ours').port}"

    def publish(seconds: float) -> None:
        folder = LighthouseDir.for_url(Outputs(Path("outputs").absolute()), url)
        folder.publish(Address(url=url, host="h", pid=1, identity="", user="me"), "ours")

    monkeypatch.setattr("time.sleep", publish)

    assert joined(env).manifest.lighthouse == url
    assert "no lighthouse is published" in capsys.readouterr().err


def test_the_trainer_is_told_its_run_and_its_place_in_it(
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    place = joined(env)

    got = start(place, env)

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
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    env |= {"TORCHFT_TIMEOUT_SEC": "7", "TFT_INTERFACE": "lo", "TFT_INTERFACES": "ib1,ib2", "NCCL_SOCKET_IFNAME": "ib0"}
    place = joined(env)

    rank = start(place, env).rank_environment(3)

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
    joined: Callable[..., TaskContext],
    flags: str,
    users: dict[str, str],
    expected: dict[str, str | None],
) -> None:
    env |= {"TFT_EXTRA_ARGS": flags, **users}
    rank = start(joined(env), env).rank_environment(0)
    assert {name: rank.get(name) for name in expected} == expected


def test_wandb_is_on_where_there_is_a_key(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    place = joined(env)
    with_key = env | {"WANDB_API_KEY": "k"}
    assert "--metrics.enable_wandb" in start(place, with_key).flags

    manifest = replace(place.manifest, settings={"metrics": {"enable_wandb": False}})
    assert "--metrics.enable_wandb" not in start(replace(place, manifest=manifest), with_key).flags


def test_each_start_of_a_script_has_a_run_of_its_own_on_the_disk(
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    """`wandb sync` may keep the last of several with one id only."""
    place = joined(env)
    for mode, count in ("online", 1), ("offline", 2):
        base = env | {"WANDB_MODE": mode}
        ids = {build_launch_spec(place, attempt, base, "", "h:1").env["WANDB_RUN_ID"] for attempt in (1, 2)}
        assert len(ids) == count


def test_the_lighthouse_learns_the_method_of_its_run(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    place = joined(env | DILOCO)

    assert LighthouseDir.for_run(place.run, place.manifest).current_claim() == Claim(50, "diloco")


def test_a_method_has_its_own_flags_and_the_users_win(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    env |= DILOCO
    place = joined(env)

    got = start(place, env)

    assert (place.manifest.method, place.manifest.sync_every) == ("diloco", 11)
    steps = [flag for flag in got.flags if flag.startswith("--fault_tolerance.sync_steps")]
    assert steps[-1] == "--fault_tolerance.sync_steps=11", "the user's own are the last"
    assert got.env["TORCHFT_TIMEOUT_SEC"] == "600", "a sum may take minutes longer for one rank than for another"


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
    env: dict[str, str], joined: Callable[..., TaskContext], change: dict[str, str], says: str
) -> None:
    with pytest.raises(UsageError, match=says):
        joined(env | change | {"TFT_START_WAIT": "0"})
    assert not list(Path().glob("outputs/torchft/tft-*"))


@pytest.fixture
def two_nodes(env: dict[str, str], fake_run: FakeRun) -> dict[str, str]:
    """The same place, for a group of two nodes."""
    fake_run.on("scontrol", "show", "hostnames", "worker-[1-2]", out="worker-1\nworker-2\n")
    return env | {"SLURM_JOB_NUM_NODES": "2", "SLURM_JOB_NODELIST": "worker-[1-2]"}


def test_a_group_may_have_several_nodes(two_nodes: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    place = joined(two_nodes)
    other = start(place, two_nodes).for_node(1)
    assert (other.node_label, other.rank_environment(0)["RANK"]) == ("worker-2", "8")
    assert other.env["TFT_EVENTS"].endswith("/tft-50_1.node-1.events.jsonl")


def test_a_group_of_another_shape_is_refused_for_good(
    two_nodes: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    place = joined(two_nodes)

    with pytest.raises(UsageError, match=r"export TFT_RANKS_PER_NODE=8.*--nodes=2"):
        joined(two_nodes | {"SLURM_JOB_NUM_NODES": "1"})

    assert read_recent_events(place.run.events(1))[-1].get("next") == "given up", "the guardian leaves it so"


@pytest.mark.parametrize("marker", ["ending.json", "finished.json"])
def test_a_late_task_of_an_ended_run_does_not_claim_the_lighthouse(
    env: dict[str, str], joined: Callable[..., TaskContext], monkeypatch: pytest.MonkeyPatch, marker: str
) -> None:
    (joined(env).run.path / marker).touch()
    monkeypatch.setattr(LighthouseDir, "claim", lambda *_: pytest.fail("the next run may need the lighthouse"))
    assert joined(env).run.has_ended()


def test_a_task_that_was_submitted_by_mistake_leaves_its_group_alone(
    two_nodes: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    place = joined(two_nodes)

    with pytest.raises(UsageError, match="has 1 nodes"):
        joined(two_nodes | {"SLURM_JOB_NUM_NODES": "1", "TFT_RUN": "tft-50", "SLURM_ARRAY_JOB_ID": "61"})

    assert read_recent_events(place.run.events(1)) == []


def test_a_run_may_grow(two_nodes: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    joined(two_nodes)

    assert joined(two_nodes | {"SLURM_ARRAY_TASK_ID": "7"}).replica == 7


def test_a_script_of_the_users_own_gets_its_arguments_unchanged(
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    script = ["my train.py", "--n", "", 'it\'s a "test"', "new\nline", "$(touch oops) $$", "ünï→", "--", "-h"]
    Path(script[0]).write_text("print('ü')\n")

    place = joined(env, *script)

    assert json.loads(place.run.manifest_path.read_text())["script_args"] == script[1:]
    got = start(place, env)
    assert (got.entry, got.flags) == (SCRIPT_MODULE, script)


def test_a_script_that_is_not_there_is_named(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    with pytest.raises(UsageError, match=r"script not found: 'my train\.py'"):
        joined(env, "my train.py")


def test_a_rank_has_every_variable_that_torchrun_gives(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    torch = importlib.util.find_spec("torch")  # its import takes seconds
    agent = Path(str(torch and torch.origin)).parent / "distributed/elastic/agent/server/local_elastic_agent.py"
    theirs = set(re.findall(r'"([A-Z_]+)": (?:str\(|spec)', agent.read_text()))
    assert len(theirs) > 12

    assert theirs <= start(joined(env), env).rank_environment(0).keys()


def test_a_command_gets_what_it_would_have_without_this_kit(
    env: dict[str, str], joined: Callable[..., TaskContext]
) -> None:
    Path("train.py").touch()
    users = {"http_proxy": "http://proxy", "WANDB_RUN_ID": "mine", "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1"}
    of_job = {
        "SLURM_NTASKS_PER_NODE": "1",
        "SLURM_NTASKS": "1",
        "VIRTUAL_ENV": "/launcher",
        "PATH": f"{sys.prefix}/bin:/usr/bin",
    }
    shell = {"VIRTUAL_ENV": None, "PYTHONSAFEPATH": "1"}
    array = {"SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_COUNT": "1", "SLURM_ARRAY_TASK_MAX": "0"}
    alone = {**env, **users, **of_job, **array, "TFT_SHELL": json.dumps(shell)}
    del alone["TORCHFT_LIGHTHOUSE"]
    place = joined(alone, "train.py", "--name", "{replica}/{replicas}")
    got = argv_and_env.prepare_command_launch(build_launch_spec(place, 2, alone, "", "worker-1:20000"), place, 2, alone)

    found = {name: text for name, text in got.env.items() if not name.startswith("TFT_")}
    assert not [name for name in found if "FT_" in name or "REPLICA" in name or "DUMP_ON_TIMEOUT" in name]
    assert not [name for name in found if name.startswith(("SLURM_ARRAY", "SLURM_NTASKS", "VIRTUAL_ENV"))]
    assert (found["http_proxy"], found["WANDB_RUN_ID"]) == ("http://proxy", "mine")
    assert argv_and_env.command_environment(replace(place, replica=1), 1, users, {})["WANDB_RUN_ID"] == "mine-replica-1"
    assert (found["PATH"], found["PYTHONSAFEPATH"]) == ("/usr/bin", "1")
    assert got.flags == ["train.py", "--name", "0/1"]

    smaller = replace(place, nodes=("w0", "w2"))
    env_of_three = {
        **alone,
        "SLURM_JOB_NUM_NODES": "3",
        "SLURM_JOB_NODELIST": "w[0-2]",
        "SLURM_JOB_CPUS_PER_NODE": "64(x3)",
    }
    found = argv_and_env.command_environment(smaller, 2, env_of_three, {})
    names = ("SLURM_JOB_NUM_NODES", "SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_TASKS_PER_NODE")
    assert [found[name] for name in names] == ["2", "w0,w2", "w0,w2", "64(x2)"], "mpirun reads the last two"


@pytest.mark.parametrize(
    ("line", "is_once"),
    [
        ("srun -N 2 python train.py", True),
        ("    time /usr/bin/srun --ntasks 2 torchrun train.py", True),
        ('LAUNCHER="srun --label"; $LAUNCHER python train.py', True),
        ("first=$(hostname); mpirun -n 16 python train.py", True),
        ("torchrun --nnodes 2 train.py # not with srun", False),
        ("echo this needs no srun", False),
        ('export WANDB_NOTES="two nodes, started without srun"', False),
        ("bash -c 'cd here; srun python train.py'", True),
        ("torchrun --nnodes 2 train.py --out my-srun", False),
    ],
)
def test_a_job_script_that_reaches_all_nodes_itself_starts_once(line: str, is_once: bool, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\n# srun is known\n{line}\n")
    assert argv_and_env.launches_on_all_nodes(["env", "A=1", "bash", str(tmp_path / "job.sh"), "srun"]) is is_once


def test_accelerate_learns_which_node_it_is_on() -> None:
    """It starts torchrun in its own process, and first counts its machines."""
    words = ["accelerate", "launch", "--num_machines=2", "train.py"]
    env = {"TFT_EVENTS": "events"}
    first = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"])
    found = argv_and_env.with_rendezvous_flags(first.for_node(1))
    assert found[2:5] == ["--machine_rank=1", "--main_process_ip=w0", "--main_process_port=20000"]
    assert [*found[:2], *found[6:]] == words
    assert argv_and_env.with_rendezvous_flags(replace(first, nodes=["w0"])) == words


def test_a_command_without_hooks_gets_flags_in_place_of_typed_ones() -> None:
    env = {"TFT_EVENTS": "events", "TFT_WITHOUT_HOOKS": "1", "MINE": "1"}
    typed = [
        "--nnodes",
        "2",
        "--node_rank=7",
        "--rdzv-backend",
        "c10d",
        "--nproc-per-node",
        "8",
        "t.py",
        "--nnodes",
        "3",
    ]
    start = LaunchSpec(
        entry="", flags=["torchrun", *typed], env=env, folder="", ranks=1, master="w0:20000", nodes=["w0", "w1"]
    ).for_node(1)
    program, *flags = argv_and_env.node_argv(start)
    expected = {"--nnodes=2", "--node-rank=1", "--rdzv-backend=static", "--rdzv-endpoint=w0:20000", "--max-restarts=0"}
    assert program == "torchrun"
    assert {*flags[:5]} == expected
    assert flags[5:] == ["--nproc-per-node", "8", "t.py", "--nnodes", "3"]

    got = argv_and_env.node_environment(start, Path("sockets"), Path("log"))
    assert got["MINE"] == "1"
    assert not [name for name in got if name.startswith(("TFT_", "PYTHON"))]


@pytest.mark.parametrize(("flag", "names_python"), [("--nv", True), ("--writable", False)])
def test_where_apptainer_cannot_show_the_hooks_torchrun_finds_python_itself(
    flag: str, names_python: bool, tmp_path: Path
) -> None:
    (tmp_path / "apptainer").touch(mode=0o755)
    words = ["apptainer", "exec", flag, "x.sif", "torchrun", "train.py"]
    env = {"TFT_EVENTS": "/run/events", "PATH": str(tmp_path)}
    begun = LaunchSpec(entry="", flags=words, env=env, folder="", ranks=1, master="w0:1", nodes=["w0"])
    got = argv_and_env.node_environment(begun, tmp_path, Path("log"))
    assert any("PYTHON_EXEC" in name for name in got) == names_python


def test_flags_for_later_starts_follow_a_checkpoint(env: dict[str, str], joined: Callable[..., TaskContext]) -> None:
    Path("train.py").touch()
    place = joined(
        {**env, "TFT_PYTHON": sys.executable, "TFT_COMMAND": "1", "TFT_RESUME_ARGS": "--init_from=resume"}, "train.py"
    )
    first, second = (place.run.rank_log_dir(1, number) for number in (1, 2))
    first.mkdir(parents=True)
    second.mkdir()

    def begun(number: int) -> LaunchSpec:
        return argv_and_env.prepare_command_launch(start(place, env), place, number, env)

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
