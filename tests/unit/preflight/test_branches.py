"""A branch is told from its parent, and a plan describes its stage."""

import json
import shlex
from pathlib import Path

import pytest

from launcher.cli.core_commands import report
from launcher.common.errors import UsageError
from launcher.common.events import append_events
from launcher.common.events.event_types import MetricsEvent
from launcher.extras.report.page import render_html
from launcher.extras.report.run_history import read_history
from launcher.jobs.run_checkpoints import locate_checkpoint
from launcher.jobs.run_table import _print_rows
from launcher.preflight.branches import describe_name_takeover, find_ancestors
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import Outputs
from tests.support import resumes
from tests.support.resumes import submit, write_tokenizer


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


def test_name_selects_the_latest_run_and_names_the_other_branch(main):
    cooldown = submit(resume=main.run.checkpoints / "step-20")
    assert "takes over the name main from tft-1" in describe_name_takeover(cooldown.run.manifest(), Path("outputs"))
    cooldown.save(30)
    name, (warning,) = select("main")
    assert name == cooldown.name
    assert "using tft-2 (step 30)" in warning
    assert "specify tft-1 (step 40)" in warning
    assert select("tft-2") == ("tft-2", [])


def test_report_names_the_other_branch(main, monkeypatch, capsys):
    submit(resume=main.run.checkpoints / "step-20").save(30)
    monkeypatch.setattr("launcher.extras.report.run_history.Slurm", lambda: None)
    report("main", Path("outputs"))
    printed = capsys.readouterr()
    assert printed.out.endswith("tft-2/report.html\n")
    assert "specify tft-1 (step 40)" in printed.err


def test_resume_does_not_call_an_earlier_branch_its_continuation(main):
    submit(resume=main.run.checkpoints / "step-20").save(50)
    assert "tft-2 branched from tft-1 after step 20, and has a checkpoint at step 50" in submit(resume="tft-1").text


def test_chain_of_resumes_gets_no_warning(main):
    second = submit(resume="main")
    assert not describe_name_takeover(second.run.manifest(), Path("outputs"))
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


@pytest.mark.parametrize("flag", ["--training.local_batch_size=2", "--validation.steps=3"])
def test_plan_reports_that_validation_reads_other_samples(main, flag):
    first = submit("--validation.enable", "--validation.dataset=b", "--validation.steps=2", "--validation.seq_len=8")
    first.save(10)
    assert "not comparable" not in submit(resume=first.name).text
    assert "validation losses are not comparable" in submit(flag, resume=first.name).text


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


def test_data_is_accepted_with_a_warning_if_only_reserved_tokens_have_new_names(main):
    content = json.loads(Path("tokenizer/tokenizer.json").read_text())
    for folder, name in (("tokenizer", "<|gap|>"), ("outputs/assets/a/tokenizer", "<|reserved_0|>")):
        Path(folder).mkdir(exist_ok=True)
        Path(folder, "tokenizer.json").write_text(json.dumps(content | {"added_tokens": [{"id": 2, "content": name}]}))
    assert "other special tokens" in "".join(submit("--model.hf_assets_path=tokenizer").run.manifest().plan_notes)
