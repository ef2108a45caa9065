"""Tests of parsing text logs into events."""

from __future__ import annotations

import time
from typing import Any

import pytest

from launcher.common.events import Event
from launcher.common.protocol.exit_causes import Cause
from launcher.tracking.logs.text_logs import TextLogParser
from launcher.tracking.logs.trainer_logs import TRAINER_KEYWORDS, TRAINER_PATTERNS
from launcher.tracking.state.incidents import evidence_from_event

STAMP = "[titan] 2026-11-20 14:31:46,890 - torchft.manager - INFO - "
CANCELLED = "*** JOB 7 ON worker-1 CANCELLED AT 2026-11-20T14:31:46"
#: Each log line, with its event's kind, some of the event's fields, and the cause that it indicates.
LINES: list[tuple[str, str, dict[str, Any], Cause | None]] = [
    (
        f"slurmstepd-worker-1: error: {CANCELLED} DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS ***",
        "slurm_cancelled",
        {"host": "worker-1", "due": "NODE FAILURE"},
        Cause.NODE_DOWN,
    ),
    (  # Slurm 25.05
        f"[2026-11-20T14:31:46.556] error: {CANCELLED} DUE TO PREEMPTION ***",
        "slurm_cancelled",
        {"due": "PREEMPTION"},
        Cause.PREEMPTED,
    ),
    (
        f"slurmstepd: error: {CANCELLED} DUE TO TIME LIMIT ***",
        "slurm_cancelled",
        {"due": "TIME LIMIT"},
        Cause.TIME_LIMIT,
    ),
    (f"slurmstepd: error: {CANCELLED} ***", "slurm_cancelled", {}, Cause.CANCELLED),
    (f"error: {CANCELLED} DUE to SIGNAL Terminated ***", "slurm_cancelled", {}, Cause.CANCELLED),
    (
        "slurmstepd: error: Detected 1 oom_kill event in StepId=7.batch. Some of the step tasks have been OOM Killed.",
        "out_of_memory",
        {},
        Cause.OUT_OF_MEMORY,
    ),
    (
        "2026-11-20T14:31:46.888 [WARN] [torchft::manager] - got kill request: killed from dashboard",
        "kill_request",
        {"text": "killed from dashboard"},
        Cause.KILL_REQUEST,
    ),
    (
        f"{STAMP}[torchtitan_ft_3:99-c/0 - step 10] should_commit=False enough_replicas=True, errored=x",
        "commit",
        {"rank": 0, "step": 10, "committed": False},
        None,
    ),
    (
        "[titan] 2026-11-20 14:31:46,073 - root - INFO - step: 36  loss:  6.04175  memory: 1GiB  tps: 1,609  mfu: 9%",
        "metrics",
        {"step": 36, "loss": 6.04175, "tokens_per_second": 1609.0},
        None,
    ),
    ("validate step: 20  loss:  4.1000  memory: 1GiB  tps: 19,000", "validation", {"step": 20, "loss": 4.1}, None),
    ("step:  6  loss:  2.50000  z-loss: 0.001  aux_loss: 0.02  tps: 15", "metrics", {"loss": 2.5}, None),
    ("[titan] 2026-11-20 14:31:46,910 - root - INFO - Training completed", "end", {}, None),
    ("  exitcode  : -9 (pid: 7144)  (SIGKILL)", "rank_failed", {"exit_code": -9}, Cause.CRASH),
    ("RuntimeError: Connection reset", "exception", {}, Cause.CRASH),
    ("torch.OutOfMemoryError: CUDA out of memory.", "exception", {}, Cause.OUT_OF_MEMORY),
    ("Fatal Python error: Segmentation fault", "exception", {}, Cause.CRASH),
]


def parse_log(text: str) -> list[Event]:
    return list(TextLogParser(3, TRAINER_PATTERNS, TRAINER_KEYWORDS).read(text.encode()))


def test_slurm_daemon_timestamp_is_parsed_independently_of_tz_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    times = set()
    for zone in ("Europe/Berlin", "America/Los_Angeles"):
        monkeypatch.setenv("TZ", zone)
        time.tzset()
        times |= {event.t for event in parse_log(f"slurmstepd: error: {CANCELLED} DUE TO TIME LIMIT ***\n")}
    assert len(times) == 1


LABELS = [
    "",
    "[rank3]:",
    "3: ",
    " 3: [default3]:[rank3]: ",
    "(worker1, rank=1, pid=2345, ip=10.0.0.1) ",  # SkyPilot
    "(TrainWorker(rank=3) pid=2345) ",  # Ray
    "train_ddp/1 ",  # torchx
    "gpu-17.cluster: ",  # pdsh, clush
    "[1,1]<stderr>: ",  # mpirun
    "trainer-0 pytorch ",  # stern
    "job/r0.log:",  # grep
]


@pytest.mark.parametrize("label", LABELS)
@pytest.mark.parametrize(("line", "kind", "fields", "cause"), LINES)
def test_each_known_log_line_is_parsed_into_its_event(
    line: str, kind: str, fields: dict[str, Any], cause: Cause | None, label: str
) -> None:
    (event,) = parse_log(f"2026-11-20 14:31:46 hello\n{label}{line}\n")
    assert (event.kind, event.replica, int(event.t)) == (kind, 3, 1795185106)
    assert fields.items() <= event.fields.items()
    evidence = evidence_from_event(event)
    assert (evidence and evidence.cause) is cause


@pytest.mark.parametrize(
    "line",
    [
        "error: *** STEP 7.3 ON worker-2 CANCELLED AT 2026-11-21T17:07:08 ***",  # The launcher itself cancels steps.
        "error: *** STEP 7.3 ON worker-2 CANCELLED AT 2026-11-21T17:07:08 DUE TO TASK FAILURE ***",
        "    raise RuntimeError(text)",
        "[rank0]:    raise StopError",
        f"{STAMP}an Error is spoken of",
        f"{STAMP}retrying after ConnectionError: refused",
        "x" * 100_000 + " Error",
        "exitcode  : " + "9" * 5000 + " (pid: 1)",
    ],
)
def test_irrelevant_log_lines_produce_no_event(line: str) -> None:
    assert parse_log(f"2026-11-20 14:31:46 hello\n{line}\n") == []


def test_text_log_line_without_timestamp_inherits_previous_timestamp() -> None:
    """Lines before the first timestamp get that first timestamp."""
    text = "MemoryError\n2026-11-20 14:31:46 x\nMemoryError\n2026-11-20 14:31:50 x\nMemoryError\n"
    assert [event.t % 100 for event in parse_log(text)] == [6.0, 6.0, 10.0]
    assert parse_log("MemoryError\n" * 20_000) == []
