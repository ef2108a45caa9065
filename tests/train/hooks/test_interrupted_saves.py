"""What a script has saved stays: a start finds the old files or the new ones, and never half of one, nor a mixture."""

from __future__ import annotations

import json
import os
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.events import read_events
from launcher.own_command import interrupted_save, saved_checkpoints
from launcher.run import RunDir
from launcher.train.hooks.saved_files import SAVED_SUFFIX, SaveRecord, is_truncated, read_record
from tests.support.hooked_scripts import (
    FAKE_TORCH,
    FULL_STATE,
    TRAINING_LOOP,
    HookedScript,
    save_tracker_after_one_step,
)


@pytest.fixture
def script(tmp_path: Path) -> HookedScript:
    return HookedScript(tmp_path)


SAVES = {
    "over the only file": "torch.save(Half(step), 'model.pt')",
    "to a file that is open": """
    with open("model.pt", "wb") as file:
        torch.save(Half(step), file)""",
    "through memory": """
    memory = io.BytesIO()
    torch.save({"weight": torch.Weight(step)}, memory)
    with open("model.pt", "wb") as file:
        file.write(memory.getvalue()[:100])
        file.flush()
        dies(step)
        file.write(memory.getvalue()[100:])""",
    "after it has deleted the old one": """
    if os.path.exists("model.pt"):
        os.remove("model.pt")
    torch.save(Half(step), "model.pt")""",
    "beside it, and renames that": """
    torch.save(Half(step), "new.pt")
    os.replace("new.pt", "model.pt")""",
    "beside it, and has renamed that": """
    torch.save({"weight": torch.Weight(2)}, "new.pt")
    os.replace("new.pt", "model.pt")
    dies(step)""",
    "from another disk": """
    torch.save({"weight": torch.Weight(step)}, "fast.pt")
    shutil.copy("fast.pt", "model.pt")
    os.truncate("model.pt", 100 if step == 4 else os.path.getsize("fast.pt"))
    dies(step)""",
}


@pytest.mark.parametrize("how", SAVES)
def test_a_rank_that_is_killed_while_it_saves_leaves_the_checkpoint_before(script: HookedScript, how: str) -> None:
    code = f"def save(step):\n    {SAVES[how].strip()}\n{TRAINING_LOOP}"
    assert script.start(code) == -9, script.output
    script.resolve_open_saves()
    assert script.step_of("model.pt") == 2
    if how == "over the only file":
        assert script.start("print('next')") == 0


FOLDERS = """
def save(step):
    folder = f"out/checkpoint-{step}"
    os.makedirs(folder)
    torch.save({"weight": torch.Weight(step)}, f"{folder}/model.pt")
    open(f"{folder}/state.json", "w").write("{}" * 9)
    dies(step if HALF else 0)
    torch.save({"weight": torch.Weight(step)}, f"{folder}/optimizer.pt")
    if step == 4:
        shutil.rmtree("out/checkpoint-2")  # it keeps the newest one only
    dies(0 if HALF else step)
"""


def test_a_half_written_folder_is_set_aside(script: HookedScript) -> None:
    assert script.start(f"HALF = True\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    assert sorted(os.listdir(script.folder / "out")) == ["checkpoint-2", "checkpoint-4"]
    script.resolve_open_saves()
    assert os.listdir(script.folder / "out") == ["checkpoint-2"]
    assert sorted(os.listdir(script.folder / "out/checkpoint-2")) == ["model.pt", "optimizer.pt", "state.json"]
    assert script.step_of("out/checkpoint-2/optimizer.pt") == 2
    aside = f"{script.run.path}/kept/incomplete/1{script.folder}/out/checkpoint-4"
    assert sorted(os.listdir(aside)) == ["model.pt", "state.json"], "nothing that the script has written is deleted"


def test_a_checkpoint_lacks_the_part_of_a_rank(script: HookedScript) -> None:
    """Each rank writes its own file, and one was killed before."""
    code = """
def save(step):
    os.makedirs(f"out/{step}")
    for rank in range(2):
        dies(step * rank)
        torch.save({"weight": torch.Weight(step)}, f"out/{step}/rank{rank}.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    assert sorted(os.listdir(script.folder / "out/4")) == ["rank0.pt"]
    script.resolve_open_saves()
    assert os.listdir(script.folder / "out") == ["2"]


def test_a_rank_may_be_in_its_next_step_while_another_one_saves(script: HookedScript) -> None:
    """It has made the folder, and its part is complete."""
    code = """
def save(step):
    os.makedirs(f"{step}")
    torch.save({"weight": torch.Weight(step)}, f"{step}/rank1.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    half = script.folder / "4/rank0.pt"
    half.write_bytes((script.folder / "4/rank1.pt").read_bytes()[:100])
    SaveRecord(step=4, at=4, new=[str(half.parent)]).write(script.run.rank_log_dir(0, 1) / "0-7.saving")

    assert (script.latest_save().step, script.latest_save().checkpoint) == (2, str(script.folder / "2/rank1.pt"))
    script.resolve_open_saves()
    assert [path.name for path in script.folder.glob("?")] == ["2"]


MIXTURES = {
    # Each has its files at step 2. At step 4, it is killed in the last line. What must be there then:
    "two parts of one checkpoint": (
        """
    torch.save({"weight": torch.Weight(step)}, "model.pt")
    torch.save(Half(step), "optimizer.pt")""",
        {"model.pt": 2, "optimizer.pt": 2},
    ),
    "before the second part": (
        """
    torch.save({"weight": torch.Weight(step)}, "model.pt")
    dies(step)
    torch.save({"weight": torch.Weight(step), "param_groups": []}, "optimizer.pt")""",
        {"model.pt": 2, "optimizer.pt": 2},
    ),
    "two parts that are renamed": (
        """
    for name in ("model.pt", "optimizer.pt"):
        torch.save({"weight": torch.Weight(step)}, "new.pt")
        os.replace("new.pt", name)
        dies(step)""",
        {"model.pt": 2, "optimizer.pt": 2},
    ),
    "in the best one, after a whole checkpoint": (
        f"""
    torch.save({FULL_STATE}, "last.pt")
    torch.save(Half(step), "best.pt")""",
        {"last.pt": 4, "best.pt": 2},
    ),
    "in the validation after a whole checkpoint": (
        f"""
    torch.save({FULL_STATE}, "last.pt")
    dies(step)
    torch.save({FULL_STATE}, "best.pt")""",
        {"last.pt": 4, "best.pt": 2},
    ),
    "with the step in the names": (
        """
    torch.save({"weight": torch.Weight(step)}, f"model-{step}.pt")
    torch.save(Half(step), f"optimizer-{step}.pt")""",
        {"model-2.pt": 2, "optimizer-2.pt": 2},
    ),
}


@pytest.mark.parametrize("how", MIXTURES)
def test_no_start_finds_a_mixture_of_two_steps(script: HookedScript, how: str) -> None:
    """Each part would load without an error."""
    code, steps = MIXTURES[how]
    assert script.start(f"def save(step):{code}\n{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    there = {path.name for path in script.folder.glob("*.pt")}
    assert {name: script.step_of(name) for name in there if name != "new.pt"} == steps


def test_the_first_save_of_a_run_may_go_back_to_a_checkpoint_of_an_earlier_run(script: HookedScript) -> None:
    code, steps = MIXTURES["before the second part"]
    assert script.start(f"def save(step):{code}\n{TRAINING_LOOP.replace('== 4', '== 9')}") == 0, script.output
    script.finalize_saves(has_finished=True)
    old = {name: (script.folder / name).read_bytes() for name in steps}

    script.run, script.attempt = RunDir(script.folder / "run" / "tft-2"), 0
    loads = "import torch\ntorch.load('model.pt')\ntorch.load('optimizer.pt')\n"
    assert script.start(f"{loads}def save(step):{code}\n{TRAINING_LOOP.replace('== 4', '== 2')}") == -9, script.output
    assert (script.folder / "model.pt").read_bytes() != old["model.pt"]
    script.resolve_open_saves()
    assert {name: (script.folder / name).read_bytes() for name in steps} == old


def test_a_complete_best_model_stays_if_the_next_file_is_interrupted(script: HookedScript) -> None:
    code = f"""
def save(step):
    if step == 2:
        torch.save({FULL_STATE}, "last.pt")
        optimizer.step()
    torch.save({{"weight": torch.Weight(step)}}, "best.pt")
    if step == 4:
        torch.save(Half(step), "last.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    assert (script.step_of("best.pt"), script.step_of("last.pt")) == (4, 2)


def test_a_rank_that_hangs_does_not_keep_a_save_open(script: HookedScript, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may hold the lock of Python, so that no thread of it can say that the save is over."""
    assert script.start(f"HALF = False\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    monkeypatch.setattr(saved_checkpoints, "SAVE_IDLE_SECONDS", -1.0)
    saved_checkpoints.commit_idle_and_prune_backups(script.run, 0, 1)
    script.resolve_open_saves()
    assert os.listdir(script.folder / "out") == ["checkpoint-4"]
    assert script.latest_save().step == 4


@pytest.mark.parametrize("line", ["tempfile.TemporaryFile(dir='.').close()", "open('model.pt', 'xb')"])
def test_a_start_that_only_reads_a_checkpoint_leaves_it(script: HookedScript, line: str) -> None:
    """A temporary file without a name is opened by the path of its folder."""
    code = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'model.pt')\n{TRAINING_LOOP}"
    assert script.start(code) == 0, script.output
    reads = f"import contextlib, tempfile, torch\nwith contextlib.suppress(FileExistsError):\n    {line}\n"
    assert script.start(f"{reads}print(torch.load('model.pt'))") == 0, script.output
    assert script.step_of("model.pt") == 4


def test_the_only_checkpoint_that_is_left_stays(script: HookedScript) -> None:
    """A shell command has deleted the one before, and nobody has it any more."""
    code = """
def save(step):
    torch.save({"weight": torch.Weight(step)}, f"{step}.pt")
    if step == 4:
        subprocess.run(["rm", "2.pt"], check=True)
    dies(step)
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    assert script.step_of("4.pt") == 4


def test_the_very_first_checkpoint_stays(script: HookedScript) -> None:
    """A file may name it already, and the next start would look for it in vain."""
    code = """
def save(step):
    torch.save({"weight": torch.Weight(step)}, f"{step}.pt")
    open("latest", "w").write(f"{step}.pt")
    dies(step * 2)
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    assert script.step_of((script.folder / "latest").read_text()) == 2


def test_after_the_last_start_only_what_is_half_written_moves(script: HookedScript) -> None:
    """Somebody has cancelled the run right after a save."""
    assert script.start(f"HALF = False\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    script.finalize_saves()
    assert "checkpoint-4" in os.listdir(script.folder / "out")
    assert script.step_of("out/checkpoint-4/optimizer.pt") == 4
    assert not (script.run.path / "kept" / "incomplete").exists()


@pytest.mark.parametrize("how", ["torch.save(Half(step), 'last.pt')", "open('last.pt', 'wb').write(b'PK')"])
def test_after_the_last_start_a_half_written_file_is_the_one_before(script: HookedScript, how: str) -> None:
    code = f"""
def save(step):
    if step == 2:
        return torch.save({{"weight": torch.Weight(step)}}, "last.pt")
    {how}
    dies(step)
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    script.finalize_saves()
    assert script.step_of("last.pt") == 2


def test_what_is_moved_away_has_an_alert(script: HookedScript) -> None:
    assert script.start(f"HALF = True\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    interrupted_save.prepare_attempt(script.run, 0, 2)
    (event,) = [event for event in read_events(script.run.events(0).read_bytes()) if event.kind == "incomplete"]
    assert event.get("what") == str(script.folder / "out/checkpoint-4")
    assert Path(event.get("place"), "model.pt").exists()


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_run_that_ends_well_keeps_all_that_it_has_written(script: HookedScript, is_killed: bool) -> None:
    """Behind a pipe, it may also end well if a rank was killed."""
    code = """
def save(step):
    torch.save({"weight": torch.Weight(step)}, "state.pt")
"""
    last = "open('state.pt', 'wb').write(b'PK')" if is_killed else "os.remove('state.pt')"
    code = f"{code}{TRAINING_LOOP}\n{last}\ntorch.save({{'weight': torch.Weight(6)}}, 'model.pt')\n"
    assert script.start(code) == 0, script.output
    script.finalize_saves(has_finished=True)
    assert script.step_of("model.pt") == 6
    assert (script.latest_save().step, script.latest_save().checkpoint) == (5, str(script.folder / "model.pt"))
    assert (script.folder / "state.pt").exists() is is_killed, "what the script has deleted stays so"
    assert not (script.run.path / "kept").exists()


def test_a_link_to_the_newest_checkpoint_goes_back_with_it(script: HookedScript) -> None:
    code = """
def save(step):
    os.mkdir(f"{step}")
    os.symlink(f"{step}", "new")
    os.replace("new", "latest")
    if step == 4:
        shutil.rmtree("2")
    torch.save(Half(step), f"{step}/model.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    assert script.step_of("latest/model.pt") == 2


def test_second_names_go_when_a_save_is_over(script: HookedScript) -> None:
    code = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'model.pt')\n{TRAINING_LOOP}"
    assert script.start(code) == 0, script.output
    assert script.bytes_on_disk() > 2 * 4000
    saved_checkpoints.commit_idle_and_prune_backups(script.run, 0, 1)
    assert script.bytes_on_disk() < 2 * 4000, "that of step 2 is gone"
    (script.folder / "model.pt").unlink()
    script.resolve_open_saves()
    assert not (script.folder / "model.pt").exists(), "what somebody deletes stays so"


@pytest.mark.parametrize("tries", [1, 2])
def test_a_save_that_fails_is_never_taken_for_a_checkpoint(script: HookedScript, tries: int) -> None:
    """Unless the script tries again, and that works."""
    code = f"""
def save(step):
    for value in ([lambda: 0, step][:{tries}] if step == 4 else [step]):
        try:
            torch.save({{"weight": torch.Weight(value)}}, "model.pt")
        except AttributeError:
            pass
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert script.step_of("model.pt") == 2 * tries, "at once"
    assert script.latest_save().step == 2 * tries


def test_without_hard_links_the_old_file_stays_until_the_new_one_is_whole(script: HookedScript) -> None:
    none = "import os\ndef refuse(*args, **more): raise PermissionError\nos.link = refuse\n"
    assert script.start(f"{none}def save(step): torch.save(Half(step), 'model.pt')\n{TRAINING_LOOP}") == -9, (
        script.output
    )
    script.resolve_open_saves()
    assert script.step_of("model.pt") == 2
    assert script.latest_save().step == 2


def test_a_quota_with_room_for_one_checkpoint(script: HookedScript) -> None:
    """Nobody can ask for the rest of it: the save fails."""
    full = "if '.launcher-' in str(to) and os.path.exists('model.pt'): raise OSError(122, 'Disk quota exceeded')"
    (script.folder / "torch.py").write_text(
        FAKE_TORCH.replace("def save(what, to):", f"def save(what, to):\n    {full}")
    )
    code = f"""
def save(step):
    torch.save({{"weight": torch.Weight(step)}}, "model.pt")
{TRAINING_LOOP}"""
    assert script.start(code) == 0, script.output
    assert script.output.count("only enough disk space for one checkpoint") == 1
    assert script.step_of("model.pt") == 4


# -- a start that does not resume ------------------------------------------------------------------

ANEW = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'model.pt')\n{TRAINING_LOOP}"


def test_a_start_from_scratch_destroys_nothing(script: HookedScript) -> None:
    """It may train another model, so it goes on. The old checkpoint stays until it has trained as far."""
    assert script.start(ANEW) == 0
    assert script.start(ANEW.replace("(2, 4)", "(1, 2)")) == 0, script.output
    assert script.step_of("model.pt") == 2
    (anew,) = [event for event in read_events((script.folder / "events.jsonl").read_bytes()) if event.kind == "anew"]
    assert (anew.get("step"), anew.get("checkpoint")) == (4, str(script.folder / "model.pt"))
    assert script.step_of(anew.get("kept")) == 4

    saved_checkpoints.commit_idle_and_prune_backups(script.run, 0, 2)
    assert script.latest_save().step == 4
    assert script.step_of(script.latest_save().checkpoint) == 4
    script.finalize_saves(has_finished=True)
    assert script.step_of(script.latest_save().checkpoint) == 4

    assert script.start(ANEW) == 0, script.output
    assert script.latest_save().checkpoint == str(script.folder / "model.pt"), "it has trained as far"
    script.finalize_saves(has_finished=True)
    assert not (script.run.path / "kept").exists()


LOADS = {
    "torch.load": "torch.load('model.pt')",
    "torch.load of a Path": "import pathlib; torch.load(pathlib.Path('model.pt').absolute())",
    "open": "open('model.pt', 'rb').close()",
}


@pytest.mark.parametrize("how", LOADS)
def test_a_script_that_resumes_goes_on_counting(script: HookedScript, how: str) -> None:
    """Its optimizer does not count its steps."""
    assert script.start(ANEW) == 0
    assert script.start(f"import torch\n{LOADS[how]}\n{ANEW}") == 0, script.output
    events = [*read_events((script.folder / "events.jsonl").read_bytes())]
    assert "anew" not in [event.kind for event in events]
    assert [event.get("step") for event in events if event.kind == "commit"] == [*range(5), *range(4, 9)]


def test_a_checkpoint_of_another_run_has_an_alert(script: HookedScript) -> None:
    """Its number may be higher, so that the script takes it for the newest one."""
    code = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, f'step-{{step:03}}.pt')\n{TRAINING_LOOP}"
    assert script.start(code) == 0
    foreign = script.folder / "step-030.pt"
    foreign.write_bytes((script.folder / "step-004.pt").read_bytes())
    os.utime(foreign, (0, 0))
    assert script.start("import torch\ntorch.load('step-030.pt')") == 0, script.output
    over = threading.Event()
    over.set()
    saved_checkpoints.watch_saves(script.run, 0, 2, over)
    (anew,) = [event for event in read_events(script.run.events(0).read_bytes()) if event.kind == "anew"]
    assert (anew.get("loaded"), anew.get("checkpoint")) == (str(foreign), str(script.folder / "step-004.pt"))


# -- what a checkpoint is ----------------------------------------------------------------------------


def test_an_export_is_no_checkpoint(script: HookedScript) -> None:
    """Nothing can resume from weights alone, if there is the state of an optimizer."""
    code = f"""
def save(step):
    if step == 2:
        torch.save({FULL_STATE}, "last.pt")
    else:
        torch.save({{"weight": torch.Weight(step)}}, "export.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert (script.latest_save().step, script.latest_save().checkpoint) == (2, str(script.folder / "last.pt"))


def test_figures_and_wrong_calls_are_no_checkpoint(script: HookedScript) -> None:
    code = """
def save(step):
    torch.save({"loss": [7.5]}, "figures.pt")
    try:
        torch.save({"weight": torch.Weight(step)})
    except TypeError as error:
        print(error)
"""
    figures = FAKE_TORCH.replace('(what["weight"].value, bytes(4000))', "0")
    (script.folder / "torch.py").write_text(figures)
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert "missing 1 required positional argument: 'to'" in script.output
    assert script.latest_save() == SaveRecord()


#: An archive without a file in it.
WHOLE = b"PK\5\6" + bytes(18)


@pytest.mark.parametrize("error", [None, OSError("the disk is full")])
def test_a_checkpoint_counts_when_it_is_written(tmp_path: Path, error: OSError | None) -> None:
    """Another thread may write it. `save_state_dict` is that of older versions of accelerate."""
    written = Future[None]()
    saves = save_tracker_after_one_step(tmp_path)
    module = SimpleNamespace(save_state_dict=lambda state: written)
    saves.on_dcp_import(module)
    module.save_state_dict({})
    saves._on_change([str(tmp_path / "weights")])
    (tmp_path / "weights").write_bytes(WHOLE)
    saves._on_step()
    ranks = tmp_path / "ranks/0.1"
    assert not [*ranks.glob(f"*{SAVED_SUFFIX}")]
    written.set_exception(error) if error else written.set_result(None)
    assert saves.finish_save() is (error is None)
    assert [[*read_record(record).files] for record in ranks.glob(f"*{SAVED_SUFFIX}")] == [
        [str(tmp_path / "weights")]
    ] * (not error)


def test_a_process_that_writes_for_a_rank_notes_no_tensor(tmp_path: Path) -> None:
    """Megatron forks some, and each calls `torch.save` for each tensor. The rank notes the folder."""
    saves = save_tracker_after_one_step(tmp_path)
    (folder := tmp_path / "out/iter_5").mkdir(parents=True)
    saves._roots = {str(tmp_path / "out")}
    folder.rmdir()
    saves._on_change([str(folder)])
    folder.mkdir()
    noted = {path.name: path.stat().st_mtime_ns for path in (tmp_path / "ranks/0.1").iterdir()}
    saves._trainer_pid = 0
    save = saves._wrap(lambda tensor, file: file.write(tensor), lambda tensor, file: file)
    with open(folder / "__0_0.distcp", "wb") as file:
        for _ in range(50):
            save(WHOLE, file)
    assert {path.name: path.stat().st_mtime_ns for path in (tmp_path / "ranks/0.1").iterdir()} == noted

    saves._trainer_pid = os.getpid()
    saves._on_step()
    assert not [*(tmp_path / "ranks/0.1").glob(f"*{SAVED_SUFFIX}")], "its list is not there yet"
    (folder / ".metadata").write_text("param_groups")
    saves._on_step()
    (record,) = (tmp_path / "ranks/0.1").glob(f"*{SAVED_SUFFIX}")
    assert {Path(file).name for file in read_record(record).files} == {"__0_0.distcp", ".metadata"}


def test_the_end_of_a_file_says_whether_it_is_whole(tmp_path: Path) -> None:
    import safetensors.torch
    import torch

    tensors = {"one": torch.ones(300), "two": torch.ones(7)}
    torch.save(tensors, tmp_path / "a.pt")
    safetensors.torch.save_file(tensors, tmp_path / "b.safetensors", {"format": "pt"})
    for file in tmp_path.iterdir():
        assert not is_truncated(str(file))
        os.truncate(file, file.stat().st_size - 1)
        assert is_truncated(str(file))


def test_checkpoints_of_earlier_versions_are_known(script: HookedScript) -> None:
    """They have noted the step of each place, and version 1.4 also folders with second names."""
    ranks = script.run.rank_log_dir(0, 1)
    ranks.mkdir(parents=True)
    place = script.folder / "model.pt"
    place.write_bytes(b"weights")
    (ranks / "0.saved").write_text(json.dumps({"step": 3, "places": {"/gone": 2, str(place): 3}}))
    script.attempt = 1
    assert (script.latest_save().step, script.latest_save().checkpoint) == (3, str(place))

    kept = script.run.path / "kept/0.00001-000000003"
    kept.mkdir(parents=True)
    (kept / str(place)[1:]).parent.mkdir(parents=True)
    place.rename(f"{kept}{place}")
    record = {"step": 3, "places": {str(place): 3}, "checkpoint": str(place), "kept": [str(kept)], "at": 3, "nodes": 1}
    (ranks / "0.saved").write_text(json.dumps(record))
    assert script.latest_save().checkpoint == f"{kept}{place}"


@pytest.mark.parametrize(
    ("checkpoint", "step", "words"),
    [
        ("/out/model_000700.pt", 700, "--step 700 /out/model_000700.pt"),
        ("/out/checkpoint-41", 42, "--step 41 /out/checkpoint-41"),  # the script begins with 0
        ("/out/rank0.pt", 42, "--step 42 /out/rank0.pt"),
    ],
)
def test_flags_of_later_starts_name_the_newest_checkpoint(checkpoint: str, step: int, words: str) -> None:
    assert (
        saved_checkpoints.expand_checkpoint_placeholders(["--step", "{step}", "{checkpoint}"], checkpoint, step)
        == words.split()
    )


@pytest.mark.parametrize("write", ['torch.save(state, "last.pt")', 'torch.save(state, open("last.pt", "wb"))'])
def test_hard_link_of_the_user_shows_each_new_checkpoint(script: HookedScript, write: str) -> None:
    code = f"""
def save(step):
    state = {FULL_STATE}
    {write}
    os.path.exists("served.pt") or os.link("last.pt", "served.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert (script.folder / "served.pt").samefile(script.folder / "last.pt")


@pytest.mark.parametrize(
    ("ending", "step"),
    [
        ("sys.exit(0)", 4),
        ("sys.exit(1)", 2),
        ("raise RuntimeError", 2),
        ("os.kill(os.getpid(), signal.SIGTERM)", 2),
        ("sys.exit(0)  # with a WORLD_SIZE of 2", 2),
    ],
    ids=["orderly exit", "failing exit", "exception", "handler exits during the save", "another rank has not exited"],
)
def test_partial_save_counts_as_complete_only_after_all_ranks_exit_in_order(
    script: HookedScript, ending: str, step: int
) -> None:
    code = f"""
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
os.environ["WORLD_SIZE"] = "{2 if "WORLD_SIZE" in ending else 1}"
def save(step):
    torch.save({FULL_STATE}, "shard-0.pt")
    if step == 4:
        {ending}
    torch.save({FULL_STATE}, "shard-1.pt")
"""
    script.start(f"{code}{TRAINING_LOOP}")
    script.resolve_open_saves()
    assert script.latest_save().step == step


def test_final_save_of_one_program_survives_a_kill_of_the_commands_next_program(script: HookedScript) -> None:
    first = f"""
def save(step):
    torch.save({FULL_STATE}, "shard-0.pt")
    if step == 4:
        sys.exit(0)
    torch.save({FULL_STATE}, "shard-1.pt")
{TRAINING_LOOP}"""
    (script.folder / "first.py").write_text(first)
    (script.folder / "second.py").write_text(f"def save(step): dies(4)\n{TRAINING_LOOP}")

    script.start("import os, sys\nos.system(f'{sys.executable} first.py; {sys.executable} second.py')")
    script.resolve_open_saves()

    assert script.latest_save().step == 4
