"""A replica group leaves at the earliest time limit of its wave, unless that would cost more than it saves."""

from datetime import datetime
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from launcher.common.events import Event, append_events
from launcher.replica_group.shared_time_limit import (
    Allocation,
    choose_shared_limit,
    query_other_wave_trains,
    query_shared_limit,
)
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import parse_jobs
from tests.support.events import array_task

HOUR = 3600
DAY = 24 * HOUR
NOTICE = 600


def task(replica, starts_at, *, queued=30, length=DAY):
    return Allocation(replica=replica, queued_at=starts_at - queued, starts_at=starts_at, ends_at=starts_at + length)


REQUEUED = task(2, 5 * HOUR)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        pytest.param(REQUEUED, [task(0, 60), task(1, -300), task(4, 0)], DAY, id="earliest of its wave"),
        pytest.param(task(2, 0), [task(0, 5 * HOUR)], None, id="earliest itself"),
        pytest.param(task(0, 5 * HOUR), [], None, id="one group"),
        pytest.param(task(1, 5 * HOUR), [task(0, 0)], None, id="two groups"),
        pytest.param(task(9, 5 * HOUR), [task(0, 0), task(1, 300)], DAY + 300, id="added later"),
        pytest.param(task(2, 5 * HOUR, queued=4 * HOUR), [task(0, 0)], None, id="waited for hours"),
        pytest.param(REQUEUED, [task(0, 0, queued=4 * HOUR), task(4, HOUR)], DAY + HOUR, id="another waited"),
        pytest.param(REQUEUED, [task(4, 5 * HOUR, length=HOUR)], None, id="another has a short limit"),
        pytest.param(REQUEUED, [task(4, 0, length=5.5 * HOUR), task(0, 0)], DAY, id="another is being preempted"),
        pytest.param(task(2, 5 * HOUR, length=2 * DAY), [task(0, 0)], None, id="only its own limit was extended"),
        pytest.param(task(2, 5 * HOUR, length=2 * DAY), [task(0, 0, length=2 * DAY)], 2 * DAY, id="all were extended"),
        pytest.param(task(2, DAY - 1000), [task(0, 0)], None, id="started just before the limit"),
    ],
)
def test_group_shares_the_limit_only_where_that_pays(own, others, expected):
    assert choose_shared_limit(own, others, NOTICE, now=own.starts_at + 5) == expected


def test_task_that_overruns_its_limit_is_not_followed():
    assert choose_shared_limit(REQUEUED, [task(0, 0)], NOTICE, now=DAY + 60) is None


@pytest.mark.parametrize(
    ("task_id", "other_wave", "expected"),
    [
        ("20_2", "RUNNING", "2100-01-02T00:01:00"),
        ("20_2", "COMPLETING", "2100-01-02T00:01:00"),
        ("20_2", "PENDING", "2100-01-02T00:01:00"),
        ("12_6", "RUNNING", None),
        ("12_8", "RUNNING", None),
    ],
)
def test_query_compares_the_running_tasks_of_all_arrays(monkeypatch, task_id, other_wave, expected):
    jobs = parse_jobs(
        f"12|12|1|{other_wave}|f|2100-01-01T00:00:00|(null)|gpu|None|1|2100-01-02T00:00:00|(null)|job.sh\n"
        "13|12|0|RUNNING|a|2100-01-01T00:01:00|(null)|gpu|None|1|2100-01-02T00:01:00|(null)|job.sh\n"
        "14|12|4|COMPLETING|b|2100-01-01T00:00:30|(null)|gpu|None|1|2100-01-02T00:00:30|(null)|job.sh\n"
        "15|12|6|RUNNING|c|2100-01-01T06:00:00|(null)|gpu|None|1|2100-01-02T06:00:00|(null)|job.sh\n"
        "16|12|8|RUNNING|d|2100-01-01T00:00:00|(null)|gpu|None|1|NONE|(null)|job.sh\n"
        "20|20|2|RUNNING|e|2100-01-01T05:00:00|(null)|gpu|None|1|2100-01-02T05:00:00|(null)|job.sh\n"
    )
    submit_times = "".join(f"{job}|2100-01-01T00:00:00\n" for job in range(12, 17)) + "20|2100-01-01T04:59:00\n"
    clock = SimpleNamespace(time=datetime.fromisoformat("2100-01-01T07:00:00").timestamp)
    monkeypatch.setattr("launcher.replica_group.shared_time_limit.time", clock)
    slurm = Slurm()
    monkeypatch.setattr(slurm, "_run", lambda argv: CompletedProcess(argv, 0, submit_times, ""))
    monkeypatch.setattr(slurm, "run_jobs", lambda run: jobs)
    context = SimpleNamespace(slurm=slurm, run=None, task_id=task_id, settings=SimpleNamespace(notice=NOTICE))

    assert query_shared_limit(context) == (expected and datetime.fromisoformat(expected).timestamp())


EVENT_FIELDS = {
    "launch": {"nodes": ["w1"]},
    "commit": {"step": 7, "committed": True},
    "progress": {"titan_step": 7},
    "leaving": {"why": "its time limit is near"},
    "exit": {"code": 1, "reason": "crashed"},
}


@pytest.mark.parametrize(
    ("state", "kinds", "expected"),
    [
        ("RUNNING", "launch commit", True),
        ("RUNNING", "progress", True),
        ("RUNNING", "commit exit launch commit", True),
        ("PENDING", "launch commit", False),
        ("SUSPENDED", "launch commit", False),
        ("RUNNING", "", False),
        ("RUNNING", "commit launch", False),
        ("RUNNING", "launch commit leaving commit", False),
        ("RUNNING", "launch commit exit", False),
    ],
)
def test_other_wave_trains_only_if_a_running_group_has_the_weights_and_stays(run, state, kinds, expected):
    for replica, names in enumerate(["commit", kinds, "commit"]):
        for kind in names.split():
            append_events(run.events(replica), Event(t=1.0, kind=kind, replica=replica, fields=EVENT_FIELDS[kind]))
    jobs = [array_task(0, "RUNNING"), array_task(1, state), array_task(2, "RUNNING")]
    context = SimpleNamespace(slurm=SimpleNamespace(run_jobs=lambda run: jobs), run=run, replica=2)
    assert query_other_wave_trains(context) is expected
