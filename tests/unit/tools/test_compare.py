"""`launcher compare` without Slurm. tests/e2e/test_upstream_control.py runs the real systems."""

import contextlib
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.events.event_types import ExitEvent, MetricsEvent, NetworkEvent
from launcher.common.events.launcher_log import record_event
from launcher.config import titan_config
from launcher.config.settings import Settings
from launcher.run.directory import RunDir
from launcher.slurm.slurm_records import Job
from launcher.tools.compare import comparison as comparison_module
from launcher.tools.compare import runner, systems
from launcher.tools.compare.comparison import plan_comparison
from launcher.tools.compare.measurement import measure
from tests.support.fake_sleep import replace_sleep
from tests.support.paths import REPOSITORY

CONFIGS = REPOSITORY / "configs"


def plan(micro_batches=1, **settings):
    given = Settings(**{"config": CONFIGS / "llama3.1-8b.toml", "lighthouse_host": "127.0.0.1", **settings})
    return plan_comparison(given, steps=60, micro_batches=micro_batches, minutes=30, wait=3600)


def metrics_line(step, speed, memory=50.0):
    return (
        f"[titan] 2027-01-05 16:55:07,814 - root - INFO - step: {step:2}  loss:  8.14413  grad_norm:  0.7720  "
        f"memory: {memory:5.2f}GiB(63.00%)  tps: {speed:,}  tflops: 0.00  mfu: 0.00%\n"
    )


@pytest.mark.parametrize(
    ("flags", "micro_batches", "samples"),
    [
        ([], 1, 16),
        (["--training.local_batch_size=2", "--training.global_batch_size=1000"], 3, 96),
        (["--parallelism.tensor_parallel_degree=4"], 1, 4),
    ],
)
def test_batch_gives_each_data_parallel_rank_its_micro_batches(flags, micro_batches, samples):
    settings = plan(micro_batches, flags=flags).settings
    config = titan_config.parse_job_config(settings.config, settings.flags)
    assert (config.training.global_batch_size, config.fault_tolerance.process_group) == (samples, "nccl")
    assert not config.checkpoint.enable


def test_profile_supplies_the_cluster_but_nothing_that_belongs_to_real_runs():
    profile = {"replicas": 8, "nodes_per_replica": 4, "up_to": 12, "storage": "s3://b/x", "sums": "float8"}
    settings = plan(partition="main", time_limit="8:00:00", on_alert="page", **profile).settings
    assert (settings.partition, settings.time_limit, settings.replicas, settings.min_replicas) == ("main", "30", 2, 2)
    assert settings.model_fields_set.isdisjoint({"nodes_per_replica", "up_to", "storage", "sums", "on_alert"})


def test_stock_systems_get_the_allocator_and_network_settings_of_the_kit():
    comparison = plan(interface="ib0", variables={"NCCL_IB_HCA": "mlx5"})
    env = systems.stock_environment(comparison, comparison.settings, {})
    assert (env["NCCL_SOCKET_IFNAME"], env["NCCL_IB_HCA"]) == ("ib0", "mlx5")
    assert env["PYTORCH_ALLOC_CONF"] == "expandable_segments:True"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"config": CONFIGS / "llama3.2-1b.toml"}, "stock torchtitan has no model.sizes"),
        ({"flags": ["--debug.ordered-sums"]}, "stock torchtitan has no debug.ordered_sums: remove it"),
        ({"gpus_per_node": 1}, "two data parallel ranks on each node: increase .*--ranks-per-node"),
        ({"container": "image.sif"}, "no script, command or container"),
    ],
)
def test_settings_that_a_stock_system_cannot_use_are_rejected(settings, message):
    with pytest.raises(UsageError, match=message):
        plan(**settings)


def test_stock_lighthouse_may_not_listen_at_a_public_address(monkeypatch):
    monkeypatch.setattr(comparison_module, "public_address", lambda host: "192.0.2.1")
    with pytest.raises(UsageError, match="--lighthouse-host"):
        plan()


def test_speed_is_all_tokens_over_all_time_after_the_warm_up():
    first = metrics_line(20, 1, memory=70) + metrics_line(30, 5000) + metrics_line(40, 2000)
    second = metrics_line(30, 7000, memory=55.5) + metrics_line(40, 4000)
    result = measure([first, second], warm_up_steps=20)
    assert (result.speed, result.speeds, result.memory_gib) == (pytest.approx(4000), [6000, 3000], 55.5)


def task(state, node="worker-0"):
    return Job(job_id=1, array_job_id=1, task=0, state=state, node=node, reason="Priority")


@pytest.fixture
def compare(tmp_path, monkeypatch):
    """Compare three systems on a virtual clock. Only the first one has the given tasks, log and events."""
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    replace_sleep(monkeypatch, lambda seconds: now.__setitem__(0, now[0] + seconds))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner.submit, "require_repo_root", lambda: None)
    monkeypatch.setattr(runner.cluster, "check_cluster", lambda *_: [])

    def run(tasks, log="", events=(), error=None):
        first = RunDir(tmp_path / "tft-1")
        first.path.mkdir()
        (first.path / "out").write_text(log)
        (tmp_path / "out").write_text("compared node: 8 H100\n" + metrics_line(60, 5000))
        for event in events:
            record_event(first.events(1), event, replica=1)
        job = systems.SystemJob(job_id=2, folder=tmp_path, log_names=["out"], transport="nccl")

        def query(job_id):
            if job_id == 1 and tasks is None:
                raise QueryError("Slurm is down")
            return tasks if job_id == 1 else [task("COMPLETED")]

        def start_first(*_):
            if error:
                raise error
            return contextlib.nullcontext(replace(job, job_id=1, folder=first.path, run=first))

        starts = dict.fromkeys(runner.SYSTEMS, lambda *_: contextlib.nullcontext(job))
        monkeypatch.setattr(runner, "SYSTEMS", starts | {"The kit": start_first})
        code = runner.run_comparison(plan(outputs=tmp_path), SimpleNamespace(jobs=query), print)
        return code, (tmp_path / "compare.md").read_text(), now[0] / 60

    return run


def test_report_has_the_relative_speed_transport_and_hardware_even_if_a_job_hangs_at_its_exit(compare):
    network = NetworkEvent(transport="nccl", exchange=0.1, nccl_given_up=False, overlap="taken")
    code, report, minutes = compare([task("RUNNING")], metrics_line(60, 4900), [network])
    assert (code, minutes) == (0, 1)
    assert "| The kit | 4,900 | 98.0% | 4,900 to 4,900 | 50.0 | nccl, overlap | worker-0 |" in report
    assert report.count("- Node: 8 H100\n") == 1


@pytest.mark.parametrize(
    ("scene", "problem", "minutes"),
    [
        ({"tasks": [task("PENDING", "")]}, "the job did not start (Priority)", 60),
        ({"tasks": None}, "the job did not start", 60),
        ({"tasks": [task("RUNNING"), task("PENDING", "")]}, "the second node did not start in time", 30),
        ({"tasks": [task("RUNNING")], "log": metrics_line(50, 1)}, "the job did not finish in time", 30),
        ({"tasks": [task("TIMEOUT")]}, "the job did not finish in time", 0),
        ({"tasks": [task("RUNNING"), task("FAILED")]}, "the job ended in the state FAILED", 0),
        ({"tasks": [task("COMPLETED")]}, "the job ended without logging step 60", 1),
        ({"tasks": [], "error": KitError("Slurm refuses the job")}, "Slurm refuses the job", 0),
        ({"tasks": [task("RUNNING")], "events": [ExitEvent(code=1, reason="OOM")]}, "replica group 1 exited: OOM", 0),
        (
            {"tasks": [], "log": metrics_line(60, 9000), "events": [MetricsEvent(step=40, participants=1)]},
            "one replica group trained step 40 alone",
            0,
        ),
    ],
)
def test_system_without_a_result_keeps_the_rows_of_the_others(compare, scene, problem, minutes):
    code, report, waited = compare(**scene)
    assert (code, round(waited)) == (1, minutes)
    assert f"- The kit has no result: {problem}" in report
    assert report.count("| 5,000 | 100.0% |") == 2


def test_settings_that_the_kit_rejects_start_no_other_system(compare, tmp_path):
    with pytest.raises(UsageError):
        compare([], error=UsageError("no tokenizer"))
    assert not (tmp_path / "compare.md").exists()
