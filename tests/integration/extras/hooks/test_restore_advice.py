"""A backup in a stored run's `kept` stays untouched, and the finding ``started_over`` shows how to restore it."""

import subprocess

from launcher.monitor.diagnosis.rules.storage import check_script_resume
from launcher.tracking.state.snapshot import Snapshot
from tests.support.advice import commands_in
from tests.support.events import add_event, training_state
from tests.support.hooked_scripts import MODEL, HookedScript, saving


def test_advice_restores_the_overwritten_checkpoint(tmp_path):
    script = HookedScript(tmp_path)
    assert script.start(saving(f"torch.save({MODEL}, 'my model.pt')")) == 0
    checkpoint = tmp_path / "my model.pt"
    kept = script.run.path / "kept/0-2-before" / checkpoint.relative_to("/")
    kept.parent.mkdir(parents=True)
    checkpoint.rename(kept)
    checkpoint.write_text("overwritten")
    state = training_state(1, step_seconds=5)
    add_event(state, 111, "anew", 0, step=4, checkpoint=str(checkpoint), kept=str(kept))
    (finding,) = check_script_resume(Snapshot(state=state, now=112))

    assert script.start("pass") == 0
    script.finalize_saves()  # As `cancel` does.
    assert script.latest_save().checkpoint == str(kept)
    (command,) = commands_in(finding.message)
    subprocess.run(["sh", "-c", command], check=True, timeout=60)
    assert script.step_of("my model.pt") == 4
