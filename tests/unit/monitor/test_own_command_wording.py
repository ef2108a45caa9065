"""Who has put the launcher before a torchrun command has no lighthouse, and no replica groups that meet in a quorum. No
such run shows words that only those need who have them."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from launcher.cli import main
from launcher.jobs.submit import describe_run_size
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display import screen
from launcher.monitor.state.run_state import RunState
from launcher.run import Outputs, RunDir
from tests.support import events as story
from tests.support import finding_scenes
from tests.support.finding_scenes import SNAPSHOT_BY_FINDING
from tests.support.html import visible_text
from tests.support.recorded_logs import unpack_recording

UNKNOWN = re.compile(r"lighthouse|quorum|others paused|of \d+ replica groups", re.IGNORECASE)
MANIFEST = {"group_size": 1, "lighthouse": "", "python": "/mine/bin/python", "script": "train.py", "extra_args": []}
#: Events that only ranks with torchft write.
OF_TORCHFT = ("quorum", "heal", "weights", "comparison", "network")
#: Scenes of what only replica groups can have, or who gives single logs of other programs to the monitor.
OF_GROUPS = ("lighthouse_lost", "losses_unknown", "never_met")


@pytest.fixture(params=["node-down", "hang", "kill-replica", "killed-twice", "out-of-memory"])
def recorded(request: pytest.FixtureRequest, tmp_path: Path) -> RunDir:
    """A recorded failure of one group, as if it had trained alone."""
    run = Outputs(tmp_path).run_for_array(50)
    run.path.mkdir(parents=True)
    scene = unpack_recording(request.param)
    manifest = json.loads((scene / "run.json").read_text()) if (scene / "run.json").exists() else {}
    run.manifest_path.write_text(json.dumps({**manifest, **MANIFEST, "run": run.name, "array_job_id": 50}))
    (events,) = scene.glob("*_1.events.jsonl")
    told = [json.loads(text) for text in events.read_text().splitlines()]
    alone = [{**event, "replica": 0} for event in told if event["kind"] not in OF_TORCHFT]
    run.events(0).write_text("".join(f"{json.dumps(event)}\n" for event in alone))
    return run


def test_a_recorded_run(recorded: RunDir, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("TFT_OUTPUTS", str(recorded.path.parent.parent))
    for command in ("monitor", recorded.name, "--once"), ("report", recorded.name), ("list",):
        monkeypatch.setattr("sys.argv", ["launcher", *command])
        with pytest.raises(SystemExit):
            main()
    shown = [*capsys.readouterr(), visible_text(recorded.report.read_text())]
    assert "the command RECOVERED" in shown[0]
    assert not [text for text in shown if UNKNOWN.search(text)]
    assert describe_run_size(recorded) == "train.py"


@pytest.fixture
def _alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scenes of the findings are those of a torchrun command."""

    def training(size: int = 1, step_seconds: float = 0.5, nodes: Any = ()) -> RunState:
        state = RunState(1, 1000)
        story.with_manifest(state, **MANIFEST)
        happen(state, 90.0, "launch", 0, attempt=1, host="w0", nodes=["w0", "w1"])
        for number in range(int(10 / step_seconds)):
            commit(state, 100.0 + (number + 1) * step_seconds, number, 0)
        return state

    def happen(state: RunState, t: float, kind: str, replica: int | None = None, **fields: Any) -> str:
        return story.add_event(state, t, kind, None if replica is None else 0, **fields)

    def commit(state: RunState, t: float, step: int, *replicas: int, committed: bool = True) -> str:
        return story.add_commits(state, t, step, 0, committed=committed)

    monkeypatch.setattr(finding_scenes, "training_state", training)
    monkeypatch.setattr(finding_scenes, "add_event", happen)
    monkeypatch.setattr(finding_scenes, "add_commits", commit)
    monkeypatch.setattr(finding_scenes, "add_quorum", lambda *details, **more: "")


@pytest.mark.usefixtures("_alone")
@pytest.mark.parametrize("kind", sorted(set(SNAPSHOT_BY_FINDING) - set(OF_GROUPS)))
def test_every_finding(kind: str) -> None:
    """As the screen and an alert say it."""
    snapshot = SNAPSHOT_BY_FINDING[kind]()
    shown = "\n".join(screen.render_plain_text(snapshot, diagnose(snapshot)))
    assert not UNKNOWN.search(shown), shown
