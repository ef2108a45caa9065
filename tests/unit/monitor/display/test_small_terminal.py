"""The live screen leaves room for events on a terminal of 80 by 24."""

from launcher.monitor.display.screen import MIN_EVENT_LINES, render_screen
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_event, with_manifest


def test_plan_notes_never_take_the_last_lines_for_events() -> None:
    state = with_manifest(RunState(2, 100), run="tft-60", plan_notes=("warning: " + "a long note " * 16,))
    add_event(state, 100.0, "launch", 0, attempt=1, nodes=["gpu-0"])
    snapshot = Snapshot(state=state, slurm=ClusterStatus(110.0, []), now=110.0, wall_time=110.0)
    heights_with_notes = []
    for height in range(10, 24):
        lines = [line.plain for line in render_screen(snapshot, [], 80, height)]
        if any(line.startswith("PLAN") for line in lines):
            heights_with_notes.append(height)
            assert height - len(lines) >= MIN_EVENT_LINES
    assert 23 in heights_with_notes


def test_warning_about_the_start_is_shown_like_other_warnings() -> None:
    notes = ("start: resuming from x", "start: warning: x may be deleted")
    state = with_manifest(RunState(2, 100), run="tft-60", plan_notes=notes)
    snapshot = Snapshot(state=state, slurm=ClusterStatus(110.0, []), now=110.0, wall_time=110.0)
    lines = [line.plain for line in render_screen(snapshot, [], 80, 23)]
    assert [line for line in lines if line.startswith("PLAN")] == ["PLAN warning: x may be deleted"]
