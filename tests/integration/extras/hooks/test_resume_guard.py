"""A restart stops if it would train on two saves or discard the run's progress, and in no other case."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.events import read_events
from tests.support.hooked_scripts import FULL_STATE, MODEL, MOMENTS, HookedScript, saving

FOLDER = "os.makedirs(f'step-{step}', exist_ok=True)"
COUNTER = "open('progress.json', 'w').write(str(step))"


def save(state: str, name: str) -> str:
    return f"torch.save({state}, f{name!r})"


def loading(*names: str, optimizer_step: int = 0) -> str:
    """Return a script that tries to read ``names``, and then trains. With ``optimizer_step``, Adam's counter is set."""
    return f"""
import contextlib, torch
for name in {names!r}:
    with contextlib.suppress(FileNotFoundError):
        open(name, "rb").close()
optimizer = torch.Optimizer(torch.Weight(0))
optimizer.state = {{0: {{"step": {optimizer_step}}}}}
optimizer.step()
print("trained")
"""


@pytest.fixture
def script(tmp_path: Path) -> HookedScript:
    return HookedScript(tmp_path)


def assert_stops(script: HookedScript, code: str, *names: str) -> None:
    """Check that the attempt stops with an error that contains ``names``, and changes no checkpoint."""
    before = {path: path.read_bytes() for path in script.folder.rglob("*.pt") if ".launcher-" not in str(path)}
    assert script.start(code) == 1, script.output
    (line,) = [line for line in script.output.splitlines() if line.startswith("error: ")]
    assert all(name in line for name in names), line
    assert "UNSAFE_RESUME" in (script.run.rank_log_dir(0, script.attempt) / "0.error").read_text()
    script.resolve_open_saves()
    assert {path: path.read_bytes() for path in script.folder.rglob("*.pt")} == before


IN_PLACE = [save(MODEL, "model.pt"), "dies(step)", save(MOMENTS, "optimizer.pt")]
IN_FOLDERS = [FOLDER, save(MODEL, "step-{step}/model.pt"), "dies(step)", save(MOMENTS, "step-{step}/optimizer.pt")]
LAST_AND_BEST = [save(FULL_STATE, "last.pt"), "dies(step)", save(FULL_STATE, "best.pt")]
SHARDS = [save(FULL_STATE, "rank0.pt"), "dies(step)", save(FULL_STATE, "rank1.pt")]
#: The lines of a save, the files that the restart loads, and a further file that the error names.
MIXTURES = {
    "an old optimizer": (IN_PLACE, ["model.pt", "optimizer.pt"], ""),
    "an old average": ([save(FULL_STATE, "last.pt"), "dies(step)", save(MODEL, "ema.pt")], ["last.pt", "ema.pt"], ""),
    "an old counter": ([save(FULL_STATE, "last.pt"), "dies(step)", COUNTER], ["progress.json", "last.pt"], ""),
    "the latest of each file": (IN_FOLDERS, ["step-4/model.pt", "step-2/optimizer.pt"], ""),
    "no optimizer": (IN_FOLDERS, ["step-4/model.pt"], "optimizer.pt"),
    "an old shard on another rank": (SHARDS, ["rank0.pt"], "rank1.pt"),
    "renamed files": (
        [f"{save(MODEL, 'new')}; os.replace('new', '{name}'); dies(step)" for name in ("model.pt", "optimizer.pt")],
        ["model.pt", "optimizer.pt"],
        "",
    ),
}


@pytest.mark.parametrize("hooks", ["on", "observe"])
@pytest.mark.parametrize("how", MIXTURES)
def test_restart_that_loads_two_saves_stops_and_names_the_files(script: HookedScript, how: str, hooks: str) -> None:
    lines, names, other = MIXTURES[how]
    script.hooks = hooks
    assert script.start(saving(*lines)) == -9, script.output
    assert_stops(script, loading(*names), *names, other)


@pytest.mark.parametrize("how", ["an old optimizer", "an old average", "renamed files"])
def test_kill_between_overwritten_files_alerts_and_names_the_old_file(script: HookedScript, how: str) -> None:
    lines, (_, old_file), _ = MIXTURES[how]
    assert script.start(saving(*lines)) == -9, script.output
    script.resolve_open_saves()
    assert script.alerted_paths() == [old_file]


@pytest.mark.parametrize("other", [COUNTER, "open(f'sample-{step}.png', 'w').write('image')"])
def test_kill_before_a_file_without_tensors_does_not_alert(script: HookedScript, other: str) -> None:
    assert script.start(saving(save(FULL_STATE, "last.pt"), "dies(step)", other)) == -9, script.output
    script.resolve_open_saves()
    assert (script.alerted_paths(), script.latest_save().step) == ([], 4)


def test_stopped_restart_reports_no_step_and_states_the_cost_of_removing_the_save(script: HookedScript) -> None:
    assert script.start(saving(*IN_PLACE)) == -9, script.output
    assert_stops(script, loading("model.pt", "optimizer.pt", optimizer_step=3), "from step 0")
    events = read_events((script.folder / "events.jsonl").read_bytes())
    assert [event.kind for event in events if event.get("attempt") == 2] == ["start"]


def test_attempts_that_fail_before_their_first_step_do_not_disarm_the_guard(script: HookedScript) -> None:
    assert script.start(saving(*IN_PLACE)) == -9, script.output
    script.attempt += 1  # This attempt failed its health check, so it was never prepared.
    assert script.start("raise SystemExit(3)") == 3
    assert_stops(script, loading("model.pt", "optimizer.pt"), "optimizer.pt")


def test_restart_continues_after_the_user_has_restored_the_file(script: HookedScript) -> None:
    assert script.start(saving(*IN_PLACE)) == -9, script.output
    script.resolve_open_saves()
    (script.folder / "model.pt").write_bytes((script.folder / "optimizer.pt").read_bytes())
    assert script.start(loading("model.pt", "optimizer.pt")) == 0, script.output


EVALUATES = [FOLDER, save(FULL_STATE, "step-{step}/state.pt"), "dies(step)", save(MODEL, "step-{step}/outputs.pt")]
LOGS = [f"{COUNTER}; optimizer.step(); {COUNTER}", "torch.save(Half(step), 'last.pt')"]
SOMETIMES_BEST = [save(FULL_STATE, "last.pt"), "dies(step)", "optimizer.step()", *LAST_AND_BEST]
INNOCENT = {
    "only the new file": (LAST_AND_BEST, ["last.pt"]),
    "the previous directory": (IN_FOLDERS, ["step-2/model.pt", "step-2/optimizer.pt"]),
    "a fallback": (IN_FOLDERS, ["step-4/model.pt", "step-4/optimizer.pt", "step-2/model.pt", "step-2/optimizer.pt"]),
    "a checkpoint without its evaluation": (EVALUATES, ["step-4/state.pt"]),
    "a log that is ahead of the checkpoint": (LOGS, ["progress.json", "last.pt"]),
    "a best model that is not part of every save": (SOMETIMES_BEST, ["last.pt", "best.pt"]),
    "all checkpoints": ([save(FULL_STATE, "{step}.pt"), "dies(step)"], ["2.pt", "4.pt"]),
}


@pytest.mark.parametrize("how", INNOCENT)
def test_restart_from_one_save_continues(script: HookedScript, how: str) -> None:
    lines, names = INNOCENT[how]
    assert script.start(saving(*lines)) == -9, script.output
    assert script.start(loading(*names)) == 0, script.output


# -- The first save ----------------------------------------------------------------------------------


def killed_in_first_save(script: HookedScript, lines: list[str]) -> None:
    assert script.start(saving(*lines).replace("(2, 4)", "(4,)")) == -9, script.output


@pytest.mark.parametrize("names", [[], ["step-4/model.pt", "step-4/optimizer.pt"]], ids=["at once", "after an error"])
def test_script_may_start_over_after_its_first_save_was_interrupted(script: HookedScript, names: list[str]) -> None:
    killed_in_first_save(script, IN_FOLDERS)
    assert script.start(loading(*names)) == 0, script.output
    assert script.latest_save().step == 0
    events = read_events((script.folder / "events.jsonl").read_bytes())
    assert [event.get("step") for event in events if event.kind == "commit"][-1] == 0


def test_first_save_of_one_file_is_the_checkpoint(script: HookedScript) -> None:
    killed_in_first_save(script, [save(FULL_STATE, "last.pth.tar"), "dies(step)"])
    assert script.start(loading("last.pth.tar")) == 0, script.output
    events = read_events((script.folder / "events.jsonl").read_bytes())
    assert [event.get("step") for event in events if event.kind == "commit"][-1] == 4
    assert script.latest_save().step == 4


@pytest.mark.parametrize("optimizer_step", [1, 3], ids=["a new optimizer", "the optimizer of an earlier run"])
def test_weights_of_first_save_without_their_optimizer_state_stop(script: HookedScript, optimizer_step: int) -> None:
    killed_in_first_save(script, IN_PLACE)
    assert_stops(script, loading("model.pt", optimizer_step=optimizer_step), "model.pt", "optimizer state")


@pytest.mark.parametrize("order", [1, -1], ids=["the model first", "the optimizer first"])
def test_files_of_two_interrupted_saves_stop_although_no_save_has_finished(script: HookedScript, order: int) -> None:
    first, dies, second = IN_PLACE[::order]
    killed_in_first_save(script, [first, second, dies])
    killed_in_first_save(script, [first, dies, second])
    assert_stops(script, loading("model.pt", "optimizer.pt", optimizer_step=5), "model.pt", "optimizer.pt")


def test_script_may_fall_back_on_an_earlier_interrupted_save_that_has_all_files(script: HookedScript) -> None:
    folder, model, dies, optimizer = IN_FOLDERS
    killed_in_first_save(script, [line.replace("{step}", "2") for line in (folder, model, optimizer, dies)])
    killed_in_first_save(script, IN_FOLDERS)
    _, names = INNOCENT["a fallback"]
    assert script.start(loading(*names, optimizer_step=5)) == 0, script.output


# -- Attempts that do not resume ---------------------------------------------------------------------

ONE_FILE = saving(save(MODEL, "model.pt"))


@pytest.mark.parametrize(
    "code", [ONE_FILE, "import os, torch; os.remove('model.pt')", "import torch; open('model.pt', 'wb')"]
)
def test_script_that_did_not_resume_stops_before_it_destroys_a_later_checkpoint(
    script: HookedScript, code: str
) -> None:
    assert script.start(ONE_FILE) == 0
    assert_stops(script, code, "model.pt (step 4)", "--resume-args")


@pytest.mark.parametrize(
    "code",
    [
        ONE_FILE.replace("model.pt", "other.pt"),
        ONE_FILE.replace("(2, 4)", "(4,)"),
        f"import os, torch; os.rename('model.pt', 'old.pt')\n{ONE_FILE}",
    ],
    ids=["another name", "the same step", "after moving it aside"],
)
def test_script_that_starts_over_without_destroying_progress_only_alerts(script: HookedScript, code: str) -> None:
    assert script.start(ONE_FILE) == 0
    assert script.start(code) == 0, script.output
    (alert,) = [event for event in read_events((script.folder / "events.jsonl").read_bytes()) if event.kind == "anew"]
    assert (alert.get("step"), alert.get("checkpoint")) == (4, str(script.folder / "model.pt"))


@pytest.mark.parametrize(
    "load",
    ["os.system('cp last.pt local'); torch.load('local')", "open('config.json').close()"],
    ids=["copy", "native"],
)
def test_script_that_resumes_indirectly_may_overwrite_its_checkpoint(script: HookedScript, load: str) -> None:
    code = saving(save(FULL_STATE, "last.pt"), "open('config.json', 'w').write('{}')")
    assert script.start(code) == 0
    assert script.start(f"import os, torch; {load}\n{code}") == 0, script.output


def test_script_that_starts_over_because_of_an_interrupted_save_stops(script: HookedScript) -> None:
    """The script finds no file in its latest directory."""
    assert (
        script.start(saving(FOLDER, "torch.save(Half(step), f'step-{step}/model.pt')").replace("(2, 4)", "(3, 4)"))
        == -9
    )
    assert_stops(script, loading(), "step-4", "step-3")
