"""After an interrupted save, the script's files stay as they are, and the latest save is a complete one."""

from __future__ import annotations

import json
import os
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.events import read_events
from launcher.extras.hooks.saved_files import SAVED_SUFFIX, SaveRecord, is_truncated, read_record
from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
from tests.support.hooked_scripts import (
    FAKE_TORCH,
    FULL_STATE,
    MODEL,
    MOMENTS,
    TRAINING_LOOP,
    HookedScript,
    save_tracker_after_one_step,
    saving,
)


@pytest.fixture
def script(tmp_path: Path) -> HookedScript:
    return HookedScript(tmp_path)


SAVES = {
    "overwrite": "torch.save(Half(step), 'model.pt')",
    "temporary file, killed before rename": """
    torch.save(Half(step), "new.pt")
    os.replace("new.pt", "model.pt")""",
    "temporary file, killed after rename": """
    torch.save({"weight": torch.Weight(2)}, "new.pt")
    os.replace("new.pt", "model.pt")
    dies(step)""",
}


@pytest.mark.parametrize("how", SAVES)
def test_previous_checkpoint_survives_kill_during_atomic_save(script: HookedScript, how: str) -> None:
    code = f"def save(step):\n    {SAVES[how].strip()}\n{TRAINING_LOOP}"
    assert script.start(code) == -9, script.output
    script.resolve_open_saves()
    assert script.step_of("model.pt") == 2
    if how == "overwrite":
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
        shutil.rmtree("out/checkpoint-2")  # Keep only the latest checkpoint.
    dies(0 if HALF else step)
"""


def test_partial_checkpoint_directory_is_reported_and_previous_one_is_the_latest(script: HookedScript) -> None:
    assert script.start(f"HALF = True\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    script.resolve_open_saves()
    assert script.latest_save().checkpoint == str(script.folder / "out/checkpoint-2")
    assert script.alerted_paths() == ["out/checkpoint-4"]


def test_checkpoint_without_shard_of_one_rank_is_not_the_latest(script: HookedScript) -> None:
    """Each rank writes its own file, and one rank was killed before writing."""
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
    assert script.latest_save().step == 2


def test_save_is_incomplete_if_one_rank_finished_and_another_did_not(script: HookedScript) -> None:
    """The faster rank has created the directory, completed its shard and started its next step."""
    code = """
def save(step):
    os.makedirs(f"{step}")
    torch.save({"weight": torch.Weight(step)}, f"{step}/rank1.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    partial = script.folder / "4/rank0.pt"
    partial.write_bytes((script.folder / "4/rank1.pt").read_bytes()[:100])
    SaveRecord(step=4, at=4, new=[str(partial.parent)], changed=[str(partial.parent)]).write(
        script.run.rank_log_dir(0, 1) / "0-7.saving"
    )

    assert (script.latest_save().step, script.latest_save().checkpoint) == (2, str(script.folder / "2/rank1.pt"))
    script.resolve_open_saves()
    assert (script.latest_save().step, script.alerted_paths()) == (2, ["4"])


@pytest.mark.parametrize("line", ["tempfile.TemporaryFile(dir='.').close()", "open('model.pt', 'xb')"])
def test_unnamed_temporary_file_or_failed_exclusive_open_leaves_checkpoint_in_place(
    script: HookedScript, line: str
) -> None:
    """An unnamed temporary file is opened by the path of its directory."""
    code = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'model.pt')\n{TRAINING_LOOP}"
    assert script.start(code) == 0, script.output
    reads = f"import contextlib, tempfile, torch\nwith contextlib.suppress(FileExistsError):\n    {line}\n"
    assert script.start(f"{reads}print(torch.load('model.pt'))") == 0, script.output
    assert script.step_of("model.pt") == 4


def test_finalize_saves_records_checkpoint_completed_just_before_kill(script: HookedScript) -> None:
    """The run was cancelled right after a save."""
    assert script.start(f"HALF = False\n{FOLDERS}\n{TRAINING_LOOP}") == -9, script.output
    script.finalize_saves()
    assert script.latest_save().checkpoint == str(script.folder / "out/checkpoint-4")
    assert script.alerted_paths() == []


@pytest.mark.parametrize("is_killed", [False, True])
def test_finalize_saves_records_final_save_after_successful_run(script: HookedScript, is_killed: bool) -> None:
    """In a shell pipeline, a command can succeed even though a rank was killed."""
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
    assert (script.folder / "state.pt").exists() is is_killed, "a file that the script deleted should stay deleted"


@pytest.mark.parametrize("tries", [1, 2])
def test_save_that_raises_keeps_old_file_and_only_successful_retry_is_recorded(
    script: HookedScript, tries: int
) -> None:
    """A successful retry by the script is recorded."""
    code = f"""
import pickle

def save(step):
    for value in ([lambda: 0, step][:{tries}] if step == 4 else [step]):
        try:
            torch.save({{"weight": torch.Weight(value)}}, "model.pt")
        except (AttributeError, pickle.PicklingError):  # The latter from Python 3.14 on.
            pass
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert script.step_of("model.pt") == 2 * tries
    assert script.latest_save().step == 2 * tries


def test_save_succeeds_with_quota_for_only_one_checkpoint(script: HookedScript) -> None:
    """The remaining quota cannot be queried, so the first try fails."""
    full = "if '.launcher-' in str(to) and os.path.exists('model.pt'): raise OSError(122, 'Disk quota exceeded')"
    (script.folder / "torch.py").write_text(
        FAKE_TORCH.replace("def save(what, to):", f"def save(what, to):\n    {full}")
    )
    code = f"""
def save(step):
    torch.save({{"weight": torch.Weight(step)}}, "model.pt")
{TRAINING_LOOP}"""
    assert script.start(code) == 0, script.output
    assert script.output.count("model.pt in place") == 1
    assert script.step_of("model.pt") == 4


# -- Attempts that do not resume ---------------------------------------------------------------------

FROM_SCRATCH = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, 'model.pt')\n{TRAINING_LOOP}"


LOADS = {
    "torch.load": "torch.load('model.pt')",
    "torch.load of a Path": "import pathlib; torch.load(pathlib.Path('model.pt').absolute())",
    "open": "open('model.pt', 'rb').close()",
}


@pytest.mark.parametrize("how", LOADS)
def test_step_count_continues_after_script_loads_checkpoint(script: HookedScript, how: str) -> None:
    """The script's optimizer does not count its steps."""
    assert script.start(FROM_SCRATCH) == 0
    assert script.start(f"import torch\n{LOADS[how]}\n{FROM_SCRATCH}") == 0, script.output
    events = [*read_events((script.folder / "events.jsonl").read_bytes())]
    assert "anew" not in [event.kind for event in events]
    assert [event.get("step") for event in events if event.kind == "commit"] == [*range(5), *range(4, 9)]


def test_loading_checkpoint_of_another_run_records_alert(script: HookedScript) -> None:
    """The other run's checkpoint may have a higher number, so the script takes it for the latest."""
    code = f"def save(step): torch.save({{'weight': torch.Weight(step)}}, f'step-{{step:03}}.pt')\n{TRAINING_LOOP}"
    assert script.start(code) == 0
    foreign = script.folder / "step-030.pt"
    foreign.write_bytes((script.folder / "step-004.pt").read_bytes())
    os.utime(foreign, (0, 0))
    assert script.start("import torch\ntorch.load('step-030.pt')") == 0, script.output
    stop = threading.Event()
    stop.set()
    saved_checkpoints.report_foreign_loads(script.run, 0, 2, stop)
    (alert,) = [event for event in read_events(script.run.events(0).read_bytes()) if event.kind == "anew"]
    assert (alert.get("loaded"), alert.get("checkpoint")) == (str(foreign), str(script.folder / "step-004.pt"))


# -- Checkpoint detection ----------------------------------------------------------------------------


def test_weights_only_export_is_not_recorded_as_checkpoint(script: HookedScript) -> None:
    """A script that saves optimizer state cannot resume from weights alone."""
    code = f"""
def save(step):
    if step == 2:
        torch.save({FULL_STATE}, "last.pt")
    else:
        torch.save({{"weight": torch.Weight(step)}}, "export.pt")
"""
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert (script.latest_save().step, script.latest_save().checkpoint) == (2, str(script.folder / "last.pt"))


def test_metrics_file_and_invalid_save_call_are_not_recorded_as_checkpoint(script: HookedScript) -> None:
    code = """
def save(step):
    torch.save({"loss": [7.5]}, "figures.pt")
    try:
        torch.save({"weight": torch.Weight(step)})
    except TypeError as error:
        print(error)
"""
    torch_source = FAKE_TORCH.replace('(what["weight"].value, bytes(4000))', "0")
    (script.folder / "torch.py").write_text(torch_source)
    assert script.start(f"{code}{TRAINING_LOOP}") == 0, script.output
    assert "missing 1 required positional argument: 'to'" in script.output
    assert script.latest_save() == SaveRecord()


#: An archive without a file in it.
EMPTY_ARCHIVE = b"PK\5\6" + bytes(18)


@pytest.mark.parametrize("error", [None, OSError("the disk is full")])
def test_async_checkpoint_is_recorded_only_after_successful_write(tmp_path: Path, error: OSError | None) -> None:
    """Another thread may write the checkpoint. Older versions of accelerate call `save_state_dict`."""
    written = Future[None]()
    saves = save_tracker_after_one_step(tmp_path)
    module = SimpleNamespace(save_state_dict=lambda state: written)
    saves.on_dcp_import(module)
    module.save_state_dict({})
    saves._on_change([str(tmp_path / "weights")])
    (tmp_path / "weights").write_bytes(EMPTY_ARCHIVE)
    saves._on_step()
    ranks = tmp_path / "ranks/0.1"
    assert not [*ranks.glob(f"*{SAVED_SUFFIX}")]
    written.set_exception(error) if error else written.set_result(None)
    assert saves.finish_save() is (error is None)
    assert [[*read_record(record).files] for record in ranks.glob(f"*{SAVED_SUFFIX}")] == [
        [str(tmp_path / "weights")]
    ] * (not error)


def test_forked_writer_updates_no_save_record_and_rank_records_save_once_metadata_exists(tmp_path: Path) -> None:
    """Megatron forks writers that call `torch.save` for each tensor. Only the rank records the directory."""
    saves = save_tracker_after_one_step(tmp_path)
    (folder := tmp_path / "out/iter_5").mkdir(parents=True)
    saves._roots = {str(tmp_path / "out")}
    folder.rmdir()
    saves._on_change([str(folder)])
    folder.mkdir()
    mtimes = {path.name: path.stat().st_mtime_ns for path in (tmp_path / "ranks/0.1").iterdir()}
    saves._trainer_pid = 0
    save = saves._wrap(lambda tensor, file: file.write(tensor), lambda tensor, file: file)
    with open(folder / "__0_0.distcp", "wb") as file:
        for _ in range(50):
            save(EMPTY_ARCHIVE, file)
    assert {path.name: path.stat().st_mtime_ns for path in (tmp_path / "ranks/0.1").iterdir()} == mtimes

    saves._trainer_pid = os.getpid()
    saves._on_step()
    assert not [*(tmp_path / "ranks/0.1").glob(f"*{SAVED_SUFFIX}")], (
        "the checkpoint is incomplete without its .metadata"
    )
    (folder / ".metadata").write_text("param_groups")
    saves._on_step()
    (record,) = (tmp_path / "ranks/0.1").glob(f"*{SAVED_SUFFIX}")
    assert {Path(file).name for file in read_record(record).files} == {"__0_0.distcp", ".metadata"}


def test_is_truncated_detects_incomplete_torch_and_safetensors_files(tmp_path: Path) -> None:
    import safetensors.torch
    import torch

    tensors = {"one": torch.ones(300), "two": torch.ones(7)}
    torch.save(tensors, tmp_path / "a.pt")
    safetensors.torch.save_file(tensors, tmp_path / "b.safetensors", {"format": "pt"})
    for file in tmp_path.iterdir():
        assert not is_truncated(str(file))
        os.truncate(file, file.stat().st_size - 1)
        assert is_truncated(str(file))


def test_save_records_of_earlier_versions_are_read(script: HookedScript) -> None:
    """Earlier versions recorded the step of each path, and version 1.4 also recorded backup directories."""
    ranks = script.run.rank_log_dir(0, 1)
    ranks.mkdir(parents=True)
    path = script.folder / "model.pt"
    path.write_bytes(b"weights")
    (ranks / "0.saved").write_text(json.dumps({"step": 3, "places": {"/gone": 2, str(path): 3}}))
    script.attempt = 1
    assert (script.latest_save().step, script.latest_save().checkpoint) == (3, str(path))

    kept = script.run.path / "kept/0.00001-000000003"
    kept.mkdir(parents=True)
    (kept / str(path)[1:]).parent.mkdir(parents=True)
    path.rename(f"{kept}{path}")
    record = {"step": 3, "places": {str(path): 3}, "checkpoint": str(path), "kept": [str(kept)], "at": 3, "nodes": 1}
    (ranks / "0.saved").write_text(json.dumps(record))
    assert script.latest_save().checkpoint == f"{kept}{path}"


@pytest.mark.parametrize(
    ("checkpoint", "step", "expected"),
    [
        ("/out/model_000700.pt", 700, "--step 700 /out/model_000700.pt"),
        ("/out/checkpoint-41", 42, "--step 41 /out/checkpoint-41"),  # The script counts steps from 0.
        ("/out/rank0.pt", 42, "--step 42 /out/rank0.pt"),
    ],
)
def test_resume_flag_placeholders_expand_to_checkpoint_and_step(checkpoint: str, step: int, expected: str) -> None:
    assert (
        saved_checkpoints.expand_checkpoint_placeholders(["--step", "{step}", "{checkpoint}"], checkpoint, step)
        == expected.split()
    )


@pytest.mark.parametrize("write", ['torch.save(state, "last.pt")', 'torch.save(state, open("last.pt", "wb"))'])
def test_users_hard_link_to_checkpoint_stays_linked_after_overwrite(script: HookedScript, write: str) -> None:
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
def test_save_with_fewer_files_than_previous_one_is_complete_only_if_all_ranks_exit_normally(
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
    assert script.alerted_paths() == ([] if step == 4 else ["shard-0.pt"])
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


# -- Saves of several files ----------------------------------------------------------------------------

TWO_FILES = """
def save(step):
    torch.save({"weight": torch.Weight(step)}, "first.pt")
    torch.save(Half(step), "second.pt")
"""


def test_kill_inside_second_file_leaves_it_truncated(script: HookedScript) -> None:
    """An intact old version next to the new first file would load without an error."""
    assert script.start(TWO_FILES + TRAINING_LOOP) == -9, script.output
    assert script.step_of("first.pt") == 4
    assert is_truncated(str(script.folder / "second.pt"))


def test_exported_model_stays_and_deleted_checkpoint_stays_deleted_if_script_then_fails(script: HookedScript) -> None:
    code = f"""
def save(step):
    if step == 2:
        return torch.save({FULL_STATE}, "checkpoint-2.pt")
    torch.save({{"weight": torch.Weight(step)}}, "final.pt")
    os.remove("checkpoint-2.pt")
    raise ValueError("the upload failed")
"""
    assert script.start(code + TRAINING_LOOP) == 1, script.output
    script.finalize_saves()
    assert script.step_of("final.pt") == 4
    assert not (script.folder / "checkpoint-2.pt").exists()


def test_kill_while_sampling_into_another_directory_keeps_complete_checkpoint(script: HookedScript) -> None:
    code = f"""
def save(step):
    torch.save({FULL_STATE}, "model.pt")
    os.makedirs(f"samples/{{step}}")
    for number in range(2):
        with open(f"samples/{{step}}/{{number}}.png", "w") as file:
            file.write("image")
        dies(step)
"""
    assert script.start(code + TRAINING_LOOP) == -9, script.output
    script.resolve_open_saves()
    assert (script.latest_save().step, script.alerted_paths()) == (4, [])


METRICS = "open('metrics.json', 'w').write(str(step))"


@pytest.mark.parametrize(
    "other",
    [f"{METRICS}; optimizer.step(); {METRICS}", "open(f'sample-{step}.png', 'w').write('image')"],
    ids=["a file that is also written without a save", "a new file without tensors"],
)
def test_checkpoint_is_still_written_atomically_after_an_unrelated_file(script: HookedScript, other: str) -> None:
    assert script.start(saving(other, "torch.save(Half(step), 'last.pt')")) == -9, script.output
    assert script.step_of("last.pt") == 2
    assert "warning" not in script.output


@pytest.mark.parametrize("name", ["'last.pt'", "f'step-{step}.pt'"])
def test_kill_after_a_step_counter_was_saved_leaves_a_file_that_fails_to_load(script: HookedScript, name: str) -> None:
    """A later job has no records, and would combine the new counter with the old weights."""
    assert script.start(saving(METRICS, f"torch.save(Half(step), {name})")) == -9, script.output
    assert is_truncated(str(max(script.folder.glob("*.pt"))))


@pytest.mark.parametrize(
    ("lines", "warning"),
    [
        ([f"torch.save({MODEL}, 'model.pt')", f"torch.save({MOMENTS}, 'optimizer.pt')"], "optimizer.pt in place"),
        ([f"torch.save({FULL_STATE}, 'last.pt')", METRICS], "several files"),
        ([f"torch.save({MODEL}, 'new'); os.replace('new', '{name}')" for name in ("a.pt", "b.pt")], "several files"),
        ([f"with open('last.pt', 'wb') as file: torch.save({FULL_STATE}, file)"], "last.pt in place"),
        ([f"torch.save({FULL_STATE}, 'last.pt')"], ""),
        ([f"torch.save({FULL_STATE}, 'new'); os.replace('new', 'last.pt')"], ""),
        ([f"torch.save({MODEL}, f'model-{{step}}.pt')", f"torch.save({MOMENTS}, f'rest-{{step}}.pt')", METRICS], ""),
    ],
)
def test_script_is_warned_once_if_a_kill_could_destroy_its_checkpoint(
    script: HookedScript, lines: list[str], warning: str
) -> None:
    assert script.start(saving(*lines).replace("(2, 4)", "(1, 2, 4)")) == 0, script.output
    assert script.output.count("under a new name") == bool(warning)
    assert warning in script.output


@pytest.mark.parametrize(("keeps_previous", "step"), [(True, 2), (False, 4)])
def test_checkpoint_without_its_validation_result_is_the_latest_only_if_no_other_exists(
    script: HookedScript, keeps_previous: bool, step: int
) -> None:
    """The missing file may equally be one that the script needs, such as the Trainer's state."""
    code = saving(
        f"os.mkdir(f'{{step}}'); torch.save({FULL_STATE}, f'{{step}}/state.pt')",
        "pass" if keeps_previous else "shutil.rmtree('2') if step == 4 else None",
        "dies(step); open(f'{step}/validation.json', 'w').write('{}')",
    )
    assert script.start(code) == -9, script.output
    script.resolve_open_saves()
    assert script.latest_save().step == step


def test_temporary_files_of_a_torchft_command_are_removed_and_its_restart_is_not_checked(script: HookedScript) -> None:
    assert script.start(saving("torch.save(Half(step), 'last.pt')")) == -9, script.output
    interrupted_save.prepare_attempt(script.run, 0, 2, uses_torchft=True)
    assert not [*script.folder.glob(".launcher-*")]
    assert not script.run.rank_log_dir(0, 2).exists()
