"""A run records its use of W&B and its earlier losses, and a resume inherits both."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from launcher.common.events import append_events
from launcher.common.events.event_types import MetricsEvent
from launcher.jobs.resume import resolve_run_settings
from launcher.preflight.monitoring_records import find_predecessors
from launcher.preflight.saved_run import read_saved_run
from launcher.run import wandb_access
from launcher.tracking.watcher import load_run_state
from tests.support import resumes
from tests.support.resumes import Submitted, submit
from tests.support.wandb_server import API_KEY


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resumes.set_up(tmp_path, monkeypatch)
    monkeypatch.setenv("HOME", str(tmp_path))


def train(submitted: Submitted, losses: Sequence[float]) -> bool:
    """Log the losses of the run's first steps, and return True if they end in a spike."""
    run = submitted.run
    steps = enumerate(losses, run.manifest().initial_step + 1)
    append_events(run.events(0), *(MetricsEvent(t=step, replica=0, step=step, loss=loss) for step, loss in steps))
    return load_run_state(run).progress.loss_spike is not None


def test_jump_is_detected_after_two_resumes_unless_the_data_changes() -> None:
    first = submit()
    assert not train(first, [3.0] * 20)
    second = submit(resume=first.save(20))
    assert not train(second, [3.0] * 10)
    second.save(30)

    assert train(submit("--optimizer.lr=1", resume=second.name), [9.0] * 3)
    assert train(submit(resume=second.name, skip=5), [9.0] * 3)
    assert not train(submit("--training.dataset=b", resume=second.name), [9.0] * 60)
    assert not train(submit("--training.seq_len=4", resume=second.name), [9.0] * 60)


def test_rollback_inherits_only_the_losses_before_its_checkpoint() -> None:
    first = submit()
    assert not train(first, [5.0] * 30 + [3.0] * 60)
    assert not train(submit(resume=first.save(30)), [5.0] * 10)


def test_resume_in_a_new_shell_keeps_wandb_and_no_secret_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    assert submit().run.manifest().wandb == {}
    assert submit("--metrics.no_enable_wandb").run.manifest().wandb == {}
    assert submit("--metrics.enable_wandb").run.manifest().wandb["WANDB_MODE"] == "online"
    monkeypatch.setenv("WANDB_API_KEY", API_KEY)
    monkeypatch.setenv("WANDB_PROJECT", "llama")
    monkeypatch.setenv("WANDB_BASE_URL", f"http://me:{API_KEY}@127.0.0.1:1")
    first = submit()
    first.save(10)
    assert API_KEY not in first.run.manifest_path.read_text()

    variables = resolve_run_settings({}, {}, "", first.name).variables
    assert variables == {"WANDB_PROJECT": "llama", "WANDB_MODE": "online", "WANDB_BASE_URL": "http://127.0.0.1:1"}
    assert "wandb login --relogin --host=http://127.0.0.1:1" in str(wandb_access.missing_login_warning(variables))
    Path(".netrc").write_text(f"machine 127.0.0.1:1 login user password {API_KEY}")
    assert wandb_access.missing_login_warning(variables) is None

    assert resolve_run_settings({}, {"WANDB_MODE": "disabled"}, "", first.name).variables == {}
    first.edit_manifest(submitted_by="another user")
    assert resolve_run_settings({}, {}, "", first.name).variables == {}


@pytest.mark.parametrize("env", [{"WANDB_API_KEY": API_KEY}, {"WANDB_MODE": "offline"}, {"WANDB_MODE": "disabled"}])
def test_monitor_keeps_its_own_server_and_mode_and_reports_the_conflict(env: dict[str, str]) -> None:
    recorded = {"WANDB_MODE": "online", "WANDB_BASE_URL": "http://127.0.0.1:1", "WANDB_PROJECT": "llama"}
    assert wandb_access.variables_for_monitor(recorded, env) == {"WANDB_PROJECT": "llama"}
    assert wandb_access.describe_conflict(recorded, env) is not None
    assert wandb_access.variables_for_monitor(recorded, {}) == recorded
    assert wandb_access.describe_conflict(recorded, recorded) is None


def test_resume_records_its_predecessors_even_if_the_first_was_deleted() -> None:
    first = submit()
    second = submit(resume=first.save(20))
    submit(resume=first.name)  # A sibling is no predecessor.
    checkpoint = second.save(30)
    first.run.manifest_path.unlink()
    third = submit(resume=checkpoint)
    fourth = submit(resume=third.save(40))
    saved = read_saved_run(fourth.run.path)
    assert find_predecessors(saved) == [first.name, second.name, third.name]
    assert saved.manifest.wandb_tags == [fourth.name, f"continues-{first.name}", f"continues-{third.name}"]
    second.run.manifest_path.unlink()
    assert find_predecessors(saved) == [first.name, second.name, third.name]
