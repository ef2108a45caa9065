"""mypy finds realistic mistakes at the boundaries between the trainer, the rank settings and the events."""

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


class Mistake(NamedTuple):
    file: str
    correct: str
    wrong: str


MISTAKES = {
    "manager method": Mistake("train/loop.py", "manager.num_participants()", "manager.num_members()"),
    "model method": Mistake("train/loop.py", "self._model.release_prepared_update()", "self._model.drop_update()"),
    "reducer method": Mistake("train/step_commit.py", "self._gradients.assign_gradients()", "self._gradients.assign()"),
    "config field": Mistake("train/loop.py", "self._config.training.steps", "self._config.training.max_steps"),
    "rank setting read": Mistake("train/components.py", "settings.sums", "settings.sum"),
    "rank setting written": Mistake("node/launch_spec.py", "(log_dir=self.folder)", "(log_folder=self.folder)"),
    "hook configuration key": Mistake("extras/hooks/made_files.py", 'env["TFT_RANKS"]', 'env["TFT_RANK"]'),
    "event field": Mistake("train/loop.py", "LeaveEvent(step=step)", "LeaveEvent(steps=step)"),
    "event reader": Mistake("monitor/state/event_handlers/attempt_lifecycle.py", "event.finished", "event.is_finished"),
    "missing argument": Mistake(
        "train/loop.py", "self._model.set_learning_rate(step)", "self._model.set_learning_rate()"
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
def test_mypy_reports_each_injected_type_error_on_its_line(
    mistake: Mistake, tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = Path("launcher", mistake.file)
    before, found, after = (REPOSITORY / path).read_text().partition(mistake.correct)
    assert found, "update this example to the current code"
    changed = tmp_path_factory.mktemp("mistake") / path.name
    changed.write_text(before + mistake.wrong + after)

    cache = tmp_path_factory.getbasetemp() / "mypy-cache"
    argv = [sys.executable, "-m", "mypy", f"--cache-dir={cache}", "--shadow-file", path, changed, path]
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False, timeout=550)

    line = before.count("\n") + 1
    assert f"{path}:{line}: error" in result.stdout, result.stdout + result.stderr
