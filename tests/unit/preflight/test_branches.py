"""A branch is told from its parent, and a plan describes its stage."""

import json
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.cli.core_commands import report
from launcher.common.errors import UsageError
from launcher.common.events import append_events
from launcher.common.events.event_types import MetricsEvent
from launcher.extras.report.page import render_html
from launcher.extras.report.run_history import read_history
from launcher.jobs.run_checkpoints import locate_checkpoint
from launcher.jobs.run_table import _print_rows
from launcher.preflight.branches import find_ancestors
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import Outputs
from tests.support import resumes
from tests.support.resumes import submit, write_tokenizer

COOLDOWN = "--lr_scheduler.decay_ratio=0.5"


@pytest.fixture
def main(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    run = submit()
    run.edit_manifest(job_name="main")
    run.save(20)
    run.save(40)
    return run


def select(name):
    messages = []
    return locate_checkpoint(Outputs(Path("outputs")), name, None, messages.append).run.name, messages


def test_name_selects_a_rollback_and_names_the_abandoned_run(main):
    rollback = submit(resume=main.run.checkpoints / "step-20", skip=5)
    rollback.save(30)
    name, (warning,) = select("main")
    assert name == rollback.name
    assert "using tft-2 (step 30)" in warning
    assert "specify tft-1 (step 40)" in warning
    assert select("tft-2") == ("tft-2", [])


@pytest.mark.parametrize("flag", [COOLDOWN, "--training.steps=40"])
def test_branch_gets_its_own_name(main, flag):
    branch = submit(flag, resume=main.run.checkpoints / "step-20")
    assert "its default name is main-20" in branch.text
    branch.save(30)
    assert select("main") == (main.name, [])
    assert select("main-20") == (branch.name, [])
    assert submit(resume="main-20").run.job_name() == "main-20"
    assert submit(flag, resume=main.run.checkpoints / "step-20", name="mine").run.job_name() == "mine"


@pytest.mark.parametrize(("is_active", "name"), [(True, "main-40"), (False, "main")])
def test_cooldown_from_the_latest_checkpoint_is_a_branch_while_its_parent_trains(main, monkeypatch, is_active, name):
    task = SimpleNamespace(is_active=is_active, state="RUNNING" if is_active else "FAILED")
    monkeypatch.setattr("launcher.slurm.commands.Slurm.tasks", lambda *_: [task])
    assert submit(COOLDOWN, resume="tft-1").run.job_name() == name
    assert submit(resume="tft-1").run.job_name() == "main"


def test_report_names_the_other_branch(main, monkeypatch, capsys):
    submit(resume=main.run.checkpoints / "step-20").save(30)
    monkeypatch.setattr("launcher.extras.report.run_history.Slurm", lambda: None)
    report(["main"], Path("outputs"))
    printed = capsys.readouterr()
    assert printed.out.endswith("tft-2/report.html\n")
    assert "specify tft-1 (step 40)" in printed.err


def test_resume_does_not_call_an_earlier_branch_its_continuation(main):
    submit(resume=main.run.checkpoints / "step-20").save(50)
    assert "tft-2 branched from tft-1 after step 20, and has a checkpoint at step 50" in submit(resume="tft-1").text


def test_chain_of_resumes_gets_no_warning(main):
    second = submit(resume="main")
    second.save(50)
    submit(resume="main").save(60)
    assert select("main") == ("tft-3", [])


def test_resume_from_before_the_parents_first_step_shares_only_those_steps_with_the_grandparent(main):
    second = submit(resume=main.run.checkpoints / "step-40")
    third = submit(resume=second.save(50))
    third.edit_manifest(initial_step=20)

    ancestors = find_ancestors(SavedRun(third.run, third.run.manifest()))
    assert [(ancestor.run.name, ancestor.fork_step) for ancestor in ancestors] == [("tft-2", 20), ("tft-1", 20)]


def test_list_shows_the_parent_and_the_step(main):
    branch = submit(resume=main.run.checkpoints / "step-20")
    lines = []
    _print_rows([branch.run, main.run], None, lines.append)
    assert [line.split()[2:5] for line in lines[:2]] == [["FROM", "STARTED", "TRAINING"], ["tft-1", "step", "20"]]


def test_report_shows_the_plan_and_the_ancestors_up_to_each_fork(main, monkeypatch):
    def log(run, steps):
        events = (MetricsEvent(t=step, replica=0, step=step, loss=9 - step / 10, lr=1e-3) for step in steps)
        append_events(run.run.events(0), *events)

    log(main, range(1, 41))
    second = submit(resume=main.run.checkpoints / "step-20")
    log(second, range(21, 36))
    third = submit("--training.dataset=b", resume=second.save(30))
    log(third, range(31, 34))
    monkeypatch.setattr("launcher.extras.report.run_history.Slurm", lambda: None)
    history = read_history(third.run)
    assert history.earlier.forks == {"tft-1 (main)": 20, "tft-2 (main)": 30}
    assert list(history.earlier.losses) == list(history.earlier.learning_rates) == list(range(1, 31))
    page = render_html(history)
    assert "Learning rate by step" in page
    assert "training.dataset changes from" in page
    assert "data_position" not in page


def test_datasets_with_different_tokenizers_get_advice_that_ends(main):
    write_tokenizer("outputs/assets/a/tokenizer", "three")
    write_tokenizer("outputs/assets/b/tokenizer", "four")
    with pytest.raises(UsageError) as error:
        submit("--training.dataset=a=1,b=1")
    flag, command = str(error.value).split("`")[1::2]
    assert "import b again" in str(error.value)
    write_tokenizer("outputs/assets/b/tokenizer", "three")
    assert shlex.split(command)[-1] == flag.partition("=")[2]
    assert submit("--training.dataset=a=1,b=1", flag)


def write_added_token(folder, name, *, is_special):
    write_tokenizer(folder, "one", "two")
    file = Path(folder, "tokenizer.json")
    token = {"id": 2, "content": name, "special": is_special}
    file.write_text(json.dumps(json.loads(file.read_text()) | {"added_tokens": [token]}))


def test_data_is_accepted_if_only_special_tokens_differ(main):
    write_added_token("tokenizer", "<|user|>", is_special=True)
    write_added_token("outputs/assets/a/tokenizer", "<|reserved_0|>", is_special=True)
    assert "tokenizer" not in submit("--model.hf_assets_path=tokenizer").text


def test_data_that_was_split_differently_is_rejected_unless_the_run_has_read_it(main):
    validation = "--validation.enable", "--validation.dataset=b"
    first = submit("--model.hf_assets_path=tokenizer", *validation)
    first.save(20)
    for name in "a", "b", "c":
        write_added_token(f"outputs/assets/{name}/tokenizer", "word", is_special=False)
    resumes.write_dataset("outputs/assets/c", 3)

    with pytest.raises(UsageError, match="a was created with a different tokenizer") as error:
        submit("--model.hf_assets_path=tokenizer")
    assert submit(str(error.value).split("`")[1])
    assert submit(resume=first.name)
    assert submit(replay=first.name)
    for section in "training", "validation":
        with pytest.raises(UsageError, match="c was created with a different tokenizer"):
            submit(f"--{section}.dataset=c", resume=first.name)
