"""With which transport the ranks of a replica group begin."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from launcher.common.events import Event, append_events
from launcher.common.exit_causes import Cause, ExitInfo
from launcher.common.plan import Plan
from launcher.common.transport import Transport
from launcher.node import transport_choice
from launcher.run import RunDir
from launcher.settings import Settings

OVERLAP, NCCL, TCP = Transport
HERE = {"torch": "2.13.0", "gpu": "H100", "driver": "580.65"}


def event(kind: str, **fields: Any) -> Event:
    return Event(t=0.0, kind=kind, fields=fields, replica=0)


def uses(transport: Transport, groups: int = 2) -> list[Event]:
    """The ranks say how they send."""
    overlap = "taken" if transport is OVERLAP else "off"
    return [event("network", groups=groups, transport="gloo" if transport is TCP else "nccl", overlap=overlap)]


def ended(error: str = "", cause: Cause = Cause.CRASH) -> list[Event]:
    """A start ends in this way, and the next one begins."""
    return [event("exit", **ExitInfo(cause=cause, error=error).as_fields()), event("launch")]


CRASH, KILL, HANG = ended("SIGSEGV"), ended("SIGKILL"), ended(cause=Cause.HANG)
TRAINED = [event("commit", committed=True)] * transport_choice.STEPS_UNTIL_STABLE


@pytest.mark.parametrize(
    ("events", "follows"),
    [
        ([], OVERLAP),
        ([*uses(OVERLAP), *CRASH], NCCL),
        ([*uses(OVERLAP), *HANG], NCCL),
        ([*uses(OVERLAP), *ended("OutOfMemoryError at x.py:3", Cause.OUT_OF_MEMORY)], NCCL),
        ([*uses(OVERLAP), *ended("AcceleratorError at x.py:3")], NCCL),
        ([*uses(OVERLAP), *TRAINED, *CRASH], NCCL),
        ([*uses(OVERLAP), *CRASH, *KILL], NCCL),  # the start after it was lost before it had met the others
        ([*uses(OVERLAP), *KILL], OVERLAP),
        ([*uses(OVERLAP), *ended(cause=Cause.PREEMPTED)], OVERLAP),
        ([*uses(OVERLAP), *ended(cause=Cause.OUT_OF_MEMORY)], OVERLAP),  # Linux has killed it
        ([*uses(OVERLAP), *ended("ValueError at x.py:3")], OVERLAP),
        ([*uses(OVERLAP), event("drill"), *HANG], OVERLAP),
        ([*uses(OVERLAP, groups=1), *CRASH], OVERLAP),  # nothing was sent
        ([*CRASH], OVERLAP),
        ([*uses(NCCL), *CRASH], NCCL),
        ([*uses(NCCL), *CRASH, *uses(NCCL), *HANG], TCP),
        ([*uses(OVERLAP), *CRASH, *uses(NCCL), *CRASH], NCCL),
        ([*uses(NCCL), *CRASH, *uses(NCCL), *TRAINED, *CRASH], NCCL),
        ([*uses(TCP), *CRASH, *uses(TCP), *CRASH], TCP),
    ],
)
def test_after_a_failure_that_the_exchange_may_have_caused_a_safer_transport_follows(
    events: list[Event], follows: Transport
) -> None:
    assert transport_choice.next_attempt_transport(events, OVERLAP) is follows


@pytest.mark.parametrize(
    ("overlap", "has_only_fsdp", "shown", "begins"),
    [
        ("auto", True, OVERLAP, OVERLAP),
        ("auto", True, NCCL, NCCL),
        ("auto", True, TCP, TCP),
        ("auto", False, OVERLAP, NCCL),  # tensor parallelism would become slow
        ("on", False, NCCL, OVERLAP),
        ("off", True, OVERLAP, NCCL),
        ("off", True, TCP, TCP),
    ],
)
def test_a_run_begins_with_the_fastest_that_was_shown(
    overlap: Any, has_only_fsdp: bool, shown: Transport, begins: Transport
) -> None:
    settings = Settings(device="cuda", overlap=overlap)
    assert transport_choice.initial_transport(settings, Plan(has_only_fsdp=has_only_fsdp), shown) is begins


def test_a_report_counts_for_the_same_gpu_driver_and_versions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_choice, "GPU_CHECK_REPORT", report := tmp_path / "gpu-check.json")
    assert transport_choice.verified_transport(HERE) is NCCL, "there is none"
    report.write_text(json.dumps({"transport": "OVERLAP", "with": HERE}))
    assert transport_choice.verified_transport(HERE) is OVERLAP
    assert transport_choice.verified_transport({"torch": "2.13.0"}) is OVERLAP, "the login node has no GPU"
    assert transport_choice.verified_transport({**HERE, "driver": "590.10"}) is NCCL
    report.write_text("{")
    assert transport_choice.verified_transport(HERE) is NCCL


def test_ranks_are_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_choice, "GPU_CHECK_REPORT", tmp_path / "none")
    run = RunDir(tmp_path)
    settings = Settings(device="cuda", overlap="on")
    early = {"TFT_FASTEST_TRANSPORT": "OVERLAP", "TFT_TRANSPORT": "OVERLAP", **transport_choice.ORDERED_LAUNCH_ENV}
    assert transport_choice.transport_environment(run, 0, settings, Plan()) == early

    append_events(run.events(0), *uses(OVERLAP), *HANG)
    safer = {"TFT_FASTEST_TRANSPORT": "OVERLAP", "TFT_TRANSPORT": "NCCL"}
    assert transport_choice.transport_environment(run, 0, settings, Plan()) == safer

    append_events(run.command_events(-1.0), Event(t=-1.0, kind="drill", replica=0, fields={"loses": True}))
    assert transport_choice.transport_environment(run, 0, settings, Plan()) == early, "it was a drill"
