"""The output for a wrapped torchrun command avoids torchft terms, because such a run has no lighthouse or quorum."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from launcher.cli.main import main
from launcher.jobs.submit import describe_run_size
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display import screen
from launcher.run.directory import Outputs, RunDir
from launcher.tracking.state.run_state import RunState
from tests.support import events as event_builders
from tests.support import finding_scenes
from tests.support.finding_scenes import SNAPSHOT_BY_FINDING
from tests.support.html import visible_text
from tests.support.recorded_logs import unpack_recording

TORCHFT_TERMS = re.compile(r"lighthouse|quorum|others paused|of \d+ replica groups", re.IGNORECASE)
MANIFEST = {"group_size": 1, "lighthouse": "", "python": "/mine/bin/python", "script": "train.py", "extra_args": []}
#: Kinds of events that only torchft ranks write.
TORCHFT_EVENT_KINDS = ("quorum", "heal", "weights", "comparison", "network")
#: Findings that require replica groups, or individual log files of another program.
INAPPLICABLE_FINDINGS = ("checkpoint_overdue", "lighthouse_lost", "losses_unknown", "never_met")


@pytest.fixture(params=["node-down", "hang", "kill-replica", "killed-twice", "out-of-memory"])
def command_run(request: pytest.FixtureRequest, tmp_path: Path) -> RunDir:
    """Return a run with one group's recorded failure, as if that group were a wrapped command."""
    run = Outputs(tmp_path).run_for_array(50)
    run.path.mkdir(parents=True)
    recording = unpack_recording(request.param)
    manifest = json.loads((recording / "run.json").read_text()) if (recording / "run.json").exists() else {}
    run.manifest_path.write_text(json.dumps({**manifest, **MANIFEST, "run": run.name, "array_job_id": 50}))
    (events_path,) = recording.glob("*_1.events.jsonl")
    all_events = [json.loads(text) for text in events_path.read_text().splitlines()]
    command_events = [{**event, "replica": 0} for event in all_events if event["kind"] not in TORCHFT_EVENT_KINDS]
    run.events(0).write_text("".join(f"{json.dumps(event)}\n" for event in command_events))
    return run


def test_monitor_report_and_list_commands_avoid_torchft_terms_for_wrapped_command(
    command_run: RunDir, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TFT_OUTPUTS", str(command_run.path.parent.parent))
    for command in ("monitor", command_run.name, "--once"), ("report", command_run.name), ("list",):
        monkeypatch.setattr("sys.argv", ["launcher", *command])
        with pytest.raises(SystemExit):
            main()
    outputs = [*capsys.readouterr(), visible_text(command_run.report.read_text())]
    assert "the command RECOVERED" in outputs[0]
    assert not [text for text in outputs if TORCHFT_TERMS.search(text)]
    assert describe_run_size(command_run) == "train.py"


@pytest.fixture
def _command_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the snapshots in `finding_scenes` describe a wrapped torchrun command."""

    def training_state(size: int = 1, step_seconds: float = 0.5, nodes: Any = ()) -> RunState:
        state = RunState(1, 1000)
        event_builders.with_manifest(state, **MANIFEST)
        add_event(state, 90.0, "launch", 0, attempt=1, host="w0", nodes=["w0", "w1"])
        for number in range(int(10 / step_seconds)):
            add_commits(state, 100.0 + (number + 1) * step_seconds, number, 0)
        return state

    def add_event(state: RunState, t: float, kind: str, replica: int | None = None, **fields: Any) -> str:
        return event_builders.add_event(state, t, kind, None if replica is None else 0, **fields)

    def add_commits(state: RunState, t: float, step: int, *replicas: int, committed: bool = True) -> str:
        return event_builders.add_commits(state, t, step, 0, committed=committed)

    monkeypatch.setattr(finding_scenes, "training_state", training_state)
    monkeypatch.setattr(finding_scenes, "add_event", add_event)
    monkeypatch.setattr(finding_scenes, "add_commits", add_commits)
    monkeypatch.setattr(finding_scenes, "add_quorum", lambda *args, **fields: "")


@pytest.mark.usefixtures("_command_snapshots")
@pytest.mark.parametrize("kind", sorted(set(SNAPSHOT_BY_FINDING) - set(INAPPLICABLE_FINDINGS)))
def test_findings_avoid_torchft_terms_for_wrapped_command(kind: str) -> None:
    snapshot = SNAPSHOT_BY_FINDING[kind]()
    text = "\n".join(screen.render_plain_text(snapshot, diagnose(snapshot)))
    assert not TORCHFT_TERMS.search(text), text
