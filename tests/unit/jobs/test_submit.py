"""What a submission does, whole, and what is undone when a step of it fails."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import socket
import stat
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import LAUNCHER, BlindError, KitError, UsageError
from launcher.common.network import free_port
from launcher.common.project_paths import SLURM_LOGS, TORCHTITAN_JOB
from launcher.jobs import submit as jobs
from launcher.jobs.submit import (
    base_sbatch_flags,
    check_settings,
    describe_run_size,
    dry_run_commands,
    next_step_hints,
    preview_submission,
    submit,
)
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.registry import Address
from launcher.own_command import command_check
from launcher.preflight import checks
from launcher.preflight.checks import PreflightResult
from launcher.recovery import new_tasks
from launcher.run import Outputs, RunDir
from launcher.run_jobs import JobTag
from launcher.settings import Settings, resolve_settings
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.golden import assert_matches_golden
from tests.support.paths import REPOSITORY


@pytest.fixture(autouse=True)
def _here(monkeypatch: pytest.MonkeyPatch) -> None:
    def check(settings: Settings, *, needs_data: bool) -> PreflightResult:
        missing = () if needs_data else ("no tokenizer",)
        return PreflightResult(
            method=settings.method or "hsdp",
            flags=tuple(settings.flags),
            steps=7,
            messages=("8 samples",),
            data_problems=missing,
        )

    monkeypatch.setattr(checks, "check_training", check)
    monkeypatch.chdir(REPOSITORY)


@pytest.mark.parametrize(
    ("name", "profile", "said"),
    [
        ("sandbox", "sandbox", {"replicas": 2}),
        ("h100", "h100", {"replicas": 4, "name": "an 8B's run"}),
        ("soperator", "soperator", {"replicas": 3, "flags": ["--job.description", "5 $(x)"]}),
        ("ddp", "h100", {"replicas": 16, "method": "ddp"}),
        ("diloco", "h100", {"replicas": 3, "method": "diloco", "nodes_per_replica": 2,
                            "flags": ["--training.steps=200"]}),
        ("script", "h100", {"replicas": 2, "script": "examples/same_weights.py",
                            "flags": ["--steps", "it's $(x)"]}),
    ],
)  # fmt: skip
def test_a_dry_run_prints_the_exact_commands(name: str, profile: str, said: dict[str, Any]) -> None:
    env = {"TFT_CONFIG": "configs/run.toml"}
    lines = dry_run_commands(resolve_settings({"environment": ".env", **said}, env, profile), env)
    assert_matches_golden(Path("tests/unit/jobs/golden") / f"submit-{name}.txt", "\n".join(lines) + "\n")


@pytest.mark.parametrize(
    ("gres", "code", "flag"),
    [("gpu:8", 0, "--gpus-per-node=8"), ("(null)", 0, "--gpus-per-node="), ("", 1, "--gpus-per-node=8")],
    ids=["with GPUs", "without", "no Slurm"],
)
def test_a_dry_run_prints_what_this_cluster_takes(fake_run: FakeRun, gres: str, code: int, flag: str) -> None:
    fake_run.on("sinfo", out=f"main*|worker-0|idle|{gres}\n", code=code)
    last = dry_run_commands(resolve_settings({"replicas": 2}, {}), {}, Slurm(fake_run))[-1]
    assert flag in last.split()


def test_what_a_run_cannot_live_without_wins_over_variables_of_the_shell() -> None:
    """The job script asks for it, too, and sbatch takes SBATCH_NO_REQUEUE and its relatives for stronger."""
    header = [line.removeprefix("#SBATCH ") for line in Path(TORCHTITAN_JOB).read_text().splitlines()]
    said = base_sbatch_flags(resolve_settings({"replicas": 1}, {}))
    for flag in ("--requeue", "--open-mode=", "--output=", "--error=", "--signal="):
        (wanted,) = [line for line in header if line.startswith(flag)]
        assert wanted in said


def test_a_signal_for_the_script_does_not_take_away_the_notice_of_the_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many job scripts have one, and Slurm sends one only."""
    monkeypatch.setattr(command_check, "check_user_python", lambda python, **_: "")
    settings = resolve_settings(
        {"sbatch_flags": ["--signal=USR1@90"], "script": "examples/same_weights.py", "python": "/e/python"}, {}
    )
    assert [flag for flag in base_sbatch_flags(settings) if "--signal" in flag] == ["--signal=B:USR2@600"]
    assert any("--signal=USR1@90 has no effect" in line for line in check_settings(settings).messages)


def test_hours_that_slurm_reads_as_minutes_are_named() -> None:
    def notes(limit: str) -> list[str]:
        return [
            line
            for line in check_settings(resolve_settings({"replicas": 2, "time_limit": limit}, {})).messages
            if "Slurm reads" in line
        ]

    assert notes("24:00") == ["Slurm reads --time-limit 24:00 as 24 minutes. For hours, write 24:00:00"]
    assert notes("24:00:00") == notes("1-0") == notes("90") == []


@pytest.fixture
def slurm(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Mapping[str, str]]:
    """A Slurm that takes every job. Returns the environment of the newest one."""
    environments: list[Mapping[str, str]] = []

    def slurm_with(env: Mapping[str, str], folder: str | None = None) -> Slurm:
        environments.append(env)
        return Slurm(fake_run)

    monkeypatch.setattr(jobs, "Slurm", slurm_with)
    monkeypatch.setattr(new_tasks, "Slurm", slurm_with)
    fake_run.on("sinfo", "--all", "--noheader", "--Node", "--format=%P|%N|%t|%G", out="main*|w0|idle|gpu:4\n")
    fake_run.on("squeue")
    fake_run.on("sbatch", out="77\n")
    fake_run.on("scancel")
    return lambda: environments[-1]


@pytest.fixture
def wanted(tmp_path: Path, lighthouse_url: str) -> Callable[..., Settings]:
    """Settings of a run on a lighthouse that is there."""
    activate = tmp_path / "env/bin/activate"
    activate.parent.mkdir(parents=True)
    activate.touch()

    usual = {
        "environment": tmp_path / "env",
        "replicas": 2,
        "gpus_per_node": 4,
        "outputs": tmp_path / "out",
        "lighthouse": lighthouse_url,
    }
    return lambda **said: resolve_settings({**usual, **said}, {})


def test_the_tasks_get_the_settings(
    wanted: Callable[..., Settings], slurm: Callable[[], Mapping[str, str]], fake_run: FakeRun, tmp_path: Path
) -> None:
    config = tmp_path / "a 'b'\n$(c).toml"
    config.write_text("[training]\n")
    made = wanted(config=str(config), flags=["--job.description", "a 'b' $(c)\nd"])

    submit(made, {"PATH": "x", "SLURM_JOB_ID": "5", "SLURM_CONF": "/c"}, print)

    (call,) = [call for call in fake_run.calls if call[0] == "sbatch"]
    assert call[:-1] == ("sbatch", "--parsable", *base_sbatch_flags(made))
    assert Path(call[-1]).name == TORCHTITAN_JOB
    env = slurm()
    assert (env["TFT_CONFIG"], env["PATH"], env["SLURM_CONF"]) == (str(config), "x", "/c")
    assert (env["TORCHFT_LIGHTHOUSE"], "SLURM_JOB_ID" in env) == (made.lighthouse, False)


def test_the_run_keeps_what_was_submitted(wanted: Callable[..., Settings], slurm: object) -> None:
    made = wanted(flags=["--job.description", "a 'b' $(c)\nd"])

    run = submit(made, {"SBATCH_RESERVATION": "llm"}, print)

    manifest = run.manifest()
    assert (manifest.group_size, manifest.ranks_per_group, manifest.steps) == (2, 4, 7)
    assert manifest.extra_args == ("--job.description", "a 'b' $(c)\nd")
    known = json.loads(run.submission.read_text())
    assert (known["folder"], known["flags"]) == (str(REPOSITORY), base_sbatch_flags(made))
    assert known["sbatch"]["SBATCH_RESERVATION"] == "llm", "groups that `scale` adds later need it, too"
    assert stat.S_IMODE(os.stat(run.submission).st_mode) == 0o600


def test_the_next_steps_name_a_run_so_that_it_is_found(wanted: Callable[..., Settings], slurm: object) -> None:
    run = submit(wanted(), {}, print)
    assert describe_run_size(run) == "2 replica groups"
    elsewhere = shlex.split(next_step_hints(run, describe_run_size(run))[-1])[-1]
    assert Path(elsewhere).resolve() == run.path.resolve(), "it is not found by its name"

    usual = Outputs(Path("outputs").absolute()).run_for_array(77)
    assert next_step_hints(usual, "")[-1] == f"  {LAUNCHER} cancel tft-77"


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"environment": "/nowhere"}, "/nowhere: .*make setup"),
        ({"outputs": "README.md"}, "README.md is not writable .* --outputs"),
        ({"lighthouse": "http://127.0.0.1:1"}, r"http://127\.0\.0\.1:1 cannot be reached"),
    ],
)
def test_nothing_is_submitted_that_cannot_run(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun, said: dict[str, Any], words: str
) -> None:
    with pytest.raises(UsageError, match=words):
        submit(wanted(**said), {}, print)
    assert not [call for call in fake_run.calls if call[0] == "sbatch"]


def test_a_dry_run_says_what_the_run_would_be_like_and_submits_nothing(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun
) -> None:
    fake_run.on("sbatch", "--test-only", err="sbatch: Job 7 to start at 2026-11-21T16:41:36 on nodes w0")
    said: list[str] = []
    preview_submission(wanted(), {}, said.append)
    assert said[:2] == [
        "Slurm would start it at 2026-11-21T16:41:36 on nodes w0 (the first replica group)",
        "8 samples",
    ]
    assert "before you submit: no tokenizer" in said
    assert not [call for call in fake_run.calls if call[0] == "sbatch" and "--test-only" not in call]


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"environment": "/nowhere"}, "/nowhere: .*make setup"),
        ({"outputs": "README.md"}, "README.md is not writable .* --outputs"),
        ({"lighthouse": "http://127.0.0.1:1"}, r"http://127\.0\.0\.1:1 cannot be reached"),
        ({"partition": "h100; rm -rf ~"}, "partition h100; rm.* is not available"),
        ({"time_limit": "1day"}, "invalid time limit"),
        ({"gpus_per_node": 16}, "at most 4 GPUs"),
    ],
)
def test_a_dry_run_refuses_what_a_submission_refuses(
    wanted: Callable[..., Settings], slurm: object, said: dict[str, Any], words: str
) -> None:
    for do in (preview_submission, submit):
        with pytest.raises(UsageError, match=words):
            do(wanted(**said), {}, print)


def test_a_dry_run_refuses_what_sbatch_refuses(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun
) -> None:
    fake_run.on("sbatch", "--test-only", err="sbatch: error: Invalid feature specification", code=1)
    with pytest.raises(KitError, match=r"Invalid feature .* --gpu-type"):
        preview_submission(wanted(), {}, print)


def test_a_dry_run_needs_no_slurm(wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun) -> None:
    fake_run.on("sinfo", "--all", "--noheader", "--Node", "--format=%P|%N|%t|%G", err="Unable to contact", code=1)
    said: list[str] = []
    preview_submission(wanted(), {}, said.append)
    assert said[0].startswith("partition, account and nodes were not checked: ")
    assert "before you submit: no tokenizer" in said


def test_a_clone_in_which_slurm_could_not_write_the_logs_is_refused(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each task would end before its first command, and nothing would say why."""
    monkeypatch.setattr(os, "access", lambda path, mode: path != SLURM_LOGS)
    with pytest.raises(UsageError, match="a separate clone"):
        submit(wanted(), {}, print)
    assert not [call for call in fake_run.calls if call[0] == "sbatch"]


def test_a_refused_job_leaves_nothing(wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun) -> None:
    fake_run.on("sbatch", err="sbatch: error: no such partition", code=1)
    made = wanted()
    with pytest.raises(KitError, match=r"refuses the job: no such partition.* requires with --partition, "):
        submit(made, {}, print)
    assert Outputs(made.outputs).runs() == []


def test_a_run_that_would_wait_in_vain_is_not_left_in_the_queue(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun
) -> None:
    waits = "77|77|0|PENDING||N/A|(null)|main|QOSMaxWallDurationPerJobLimit\n"
    fake_run.on("squeue", "--noheader", out=waits)
    with pytest.raises(UsageError, match=r"would never start .*QOSMaxWall.* shorter `--time-limit`"):
        submit(wanted(up_to=4, idle_flags="--time=1:00:00"), {}, print)
    assert [call[0] for call in fake_run.calls].count("sbatch") == 1, "its groups on idle nodes would stay there"
    assert ("scancel", "77") in fake_run.calls


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), KeyboardInterrupt()])
def test_groups_on_idle_nodes_do_not_outlive_a_submission_that_fails(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun,
    monkeypatch: pytest.MonkeyPatch, error: BaseException,
) -> None:  # fmt: skip
    def fail(client: Slurm, run: RunDir, array: int) -> None:
        raise error

    monkeypatch.setattr(Slurm, "adopt", fail)
    with pytest.raises(type(error)):
        submit(wanted(up_to=4), {}, print)
    orders = [call[0] for call in fake_run.calls if call[0] in ("sbatch", "scancel")]
    assert orders == ["sbatch", "sbatch", "scancel", "scancel"]


def test_a_job_of_which_sbatch_did_not_tell_is_cancelled(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another run of the same user submits a job from the same directory in the meantime."""

    def submit_without_an_answer(client: Slurm, flags: object, script: str, arguments: object, tag: JobTag) -> int:
        job = "{0}|{0}|0|PENDING||N/A|(null)|main|None|1|N/A||/tmp/{1.directory_prefix}x/job.sh\n"
        fake_run.on("squeue", out=job.format(78, tag) + job.format(79, JobTag.create()))
        raise BlindError("sbatch did not answer within 30 s")

    monkeypatch.setattr(Slurm, "submit", submit_without_an_answer)
    told: list[str] = []
    with pytest.raises(BlindError, match="did not answer"):
        submit(wanted(), {}, told.append)
    assert [call for call in fake_run.calls if call[0] == "scancel"] == [("scancel", "78")]
    assert told[-1] == "job 78 was stopped"


def test_a_port_that_somebody_else_takes_meanwhile_is_left_to_them(
    wanted: Callable[..., Settings], slurm: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.ExitStack() as others:

        def start(words: Sequence[str], folder: LighthouseDir, env: object) -> Address:
            port = int(folder.name.rpartition("-")[2])
            if port == first:
                others.enter_context(socket.create_server(("127.0.0.1", port)))
                raise UsageError(f"port {port} is taken")
            return Address(url=f"http://127.0.0.1:{port}", host="h", pid=1, identity="", user="me")

        first = free_port()
        monkeypatch.setattr(jobs, "start_lighthouse", start)
        run = submit(wanted(lighthouse="", lighthouse_host="127.0.0.1", lighthouse_port=first), {}, print)
    assert int(run.manifest().lighthouse.rpartition(":")[2]) > first


def test_a_person_knows_of_a_public_address_before_a_lighthouse_listens_there(
    wanted: Callable[..., Settings], slurm: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []

    def start(words: Sequence[str], folder: LighthouseDir, env: object) -> Address:
        assert "93.184.1.1, a public address" in said[-1]
        return Address(url="http://127.0.0.1:1", host="h", pid=1, identity="", user="me")

    monkeypatch.setattr(jobs, "start_lighthouse", start)
    monkeypatch.setattr(jobs, "public_address", lambda host: "93.184.1.1")
    submit(wanted(lighthouse="", lighthouse_host="127.0.0.1", lighthouse_port=free_port()), {}, said.append)


def test_a_run_does_not_continue_an_old_one_of_the_same_number(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun
) -> None:
    old = submit(wanted(), {}, print)
    old.manifest_path.write_text(json.dumps(json.loads(old.manifest_path.read_text()) | {"created": 1.0}))
    with pytest.raises(UsageError, match=r"rename .*tft-77"):
        submit(wanted(), {}, print)
    assert fake_run.calls[-1] == ("scancel", "77")


def test_a_run_does_not_mix_its_checkpoints_with_those_of_another_cluster(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "check_training", lambda settings, **how: PreflightResult(saves=True, keep_latest=3))
    storage = f"file://{tmp_path}/archive"
    manifest = submit(wanted(storage=storage), {}, print).manifest()
    assert (manifest.storage, manifest.keep_latest) == (f"{storage}/tft-77", 3)

    (tmp_path / "archive/tft-77").mkdir()
    (tmp_path / "archive/tft-77/run.json").touch()
    with pytest.raises(UsageError, match="/archive/tft-77 "):
        submit(wanted(storage=storage), {}, print)
    assert fake_run.calls[-1] == ("scancel", "77")


@pytest.mark.parametrize("error", [UsageError("it serves run tft-5"), KeyboardInterrupt()])
def test_what_was_done_is_undone_when_a_later_step_fails(
    wanted: Callable[..., Settings], slurm: object, fake_run: FakeRun,
    monkeypatch: pytest.MonkeyPatch, error: BaseException,
) -> None:  # fmt: skip
    def refuse(*args: object) -> None:
        raise error

    monkeypatch.setattr(LighthouseDir, "claim", refuse)
    told: list[str] = []
    with pytest.raises(type(error)):
        submit(wanted(), {}, told.append)
    assert fake_run.calls[-1] == ("scancel", "77")
    assert told[-1] == "job 77 was stopped"


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"replicas": None}, "specify the number of replica groups"),
        ({"run": "tft-12"}, "TFT_RUN is set to tft-12: unset it"),
        ({"script": "gone.py"}, "script not found: 'gone.py' in"),
        ({"nodes_per_replica": 2, "container": "x.sif"}, "unavailable in an Apptainer container"),
        ({"spare_nodes": 1}, "--spare-nodes applies only to a multi-node command"),
        ({"spare_nodes": 1, "python": "python3", "script": "torchrun", "replicas": None}, "multi-node command"),
        (
            {"python": "/env/bin/python", "script": "train.py", "container": "nvcr.io#nvidia/pytorch"},
            "not in the image nvcr.io#nvidia/pytorch",
        ),
    ],
)
def test_what_cannot_be_submitted_is_refused(wanted: Callable[..., Settings], said: dict[str, Any], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        check_settings(wanted(**said))


def test_runs_of_a_clone_are_submitted_from_its_root(
    wanted: Callable[..., Settings], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / TORCHTITAN_JOB).touch()
    (tmp_path / "inside").mkdir()
    monkeypatch.chdir(tmp_path / "inside")
    with pytest.raises(UsageError, match="submit from "):
        check_settings(wanted())


def test_the_tasks_must_find_the_launcher(
    wanted: Callable[..., Settings], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("launcher.py").touch()
    with pytest.raises(UsageError, match=r"/launcher\.py .*rename"):
        check_settings(wanted())
