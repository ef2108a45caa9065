"""The command of the finding ``started_over`` restores the checkpoint that a script has overwritten."""

import subprocess

from launcher.common.events import read_events
from launcher.monitor.diagnosis.rules.storage import check_script_resume
from launcher.tracking.state.snapshot import Snapshot
from tests.support.advice import commands_in
from tests.support.events import add_event, training_state
from tests.support.hooked_scripts import TRAINING_LOOP, HookedScript


def test_advice_restores_the_overwritten_checkpoint(tmp_path):
    script = HookedScript(tmp_path)
    text = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'my model.pt')\n{TRAINING_LOOP}"
    assert script.start(text) == 0
    assert script.start(text.replace("(2, 4)", "(1, 2)")) == 0
    (event,) = [each for each in read_events((tmp_path / "events.jsonl").read_bytes()) if each.kind == "anew"]
    state = training_state(1, step_seconds=5)
    add_event(state, 111, "anew", 0, step=event.step, checkpoint=event.checkpoint, kept=event.kept)
    (finding,) = check_script_resume(Snapshot(state=state, now=112))

    script.finalize_saves()  # As `cancel` does.
    (command,) = commands_in(finding.message)
    subprocess.run(["sh", "-c", command], check=True, timeout=60)
    assert script.step_of("my model.pt") == 4
