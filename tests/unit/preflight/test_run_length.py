"""A token budget gives the same number of tokens with any batch, and across resumes."""

from dataclasses import replace
from pathlib import Path

import pytest

from launcher.checkpoints import on_disk
from launcher.common.errors import UsageError
from launcher.config import flag_lists, titan_config
from launcher.jobs.resume import resolve_run_settings
from launcher.preflight.checks import check_training
from launcher.preflight.run_length import parse_budget
from tests.support import resumes
from tests.support.resumes import submit

#: A step of `resumes.CONFIG` has 32 tokens.
BUDGET = "--training.tokens=6.4K"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


def write_config(length):
    Path("c.toml").write_text(resumes.CONFIG.replace("steps = 100", length))


def saved(*flags, **options):
    run = submit(*flags, **options)
    run.save(run.run.manifest().initial_step + 10)
    return run


def steps(run):
    assert run.config.training.steps == run.run.manifest().steps
    return run.config.training.steps


@pytest.mark.parametrize(
    ("text", "tokens"),
    [("10B", 10**10), ("1.1t", 11 * 10**11), ("500M", 5 * 10**8), ("2e9", 2 * 10**9), (1e16, 10**16), ("1_000", 1000)],
)
def test_budget_is_a_number_with_an_optional_unit(text, tokens):
    assert parse_budget(text) == tokens


@pytest.mark.parametrize("text", ["0", "-5", "ten", "10G", "1,000", "nan", "inf", "0.5", "1e999"])
def test_invalid_budget_is_rejected(text):
    with pytest.raises(UsageError, match=r"training\.tokens must be a positive number"):
        submit(f"--training.tokens={text}")


@pytest.mark.parametrize("length", ["steps = 100", "tokens = 6400"])
def test_empty_budget_from_an_unset_shell_variable_is_rejected(length):
    write_config(length)
    with pytest.raises(UsageError, match=r"training\.tokens must be a positive number.*not ''"):
        submit("--training.tokens", "")


@pytest.mark.parametrize("value", ['"6.4K"', "6_400", "6.4e3"])
def test_torchtitan_parses_a_budget_in_a_file(value, monkeypatch):
    monkeypatch.setattr(titan_config, "parse_job_config", resumes.parse_with_torchtitan)
    write_config(f"tokens = {value}")
    assert steps(submit()) == 200


@pytest.mark.parametrize("replicas", [1, 3, 5, 7])
def test_batch_and_groups_do_not_change_the_budget(replicas):
    run = submit(BUDGET, replicas=replicas, micro_batches_per_group="auto")
    size = run.run.manifest().tokens_per_step
    assert 6400 <= steps(run) * size < 6400 + size
    assert f"the run reaches training.tokens (6.4K) at step {steps(run)}" in run.text
    assert "as many tokens" not in run.text


def test_conventional_job_converts_the_budget_and_describes_its_batch_and_data():
    options = {"config": "c.toml", "replicas": 1, "device": "cpu", "ranks_per_node": 2, "flags": [BUDGET]}
    plan = check_training(resolve_run_settings(options, {}, "").model_copy(update={"replicas": 0}))
    assert (plan.steps, plan.tokens_per_step) == (200, 32)
    assert {"resources", "batch", "length", "data"} <= {line.topic.value for line in plan.summary}


def test_higher_layer_overrides_the_other_kind_of_length():
    Path("steps.yaml").write_text("flags: --training.steps 50\n")
    Path("tokens.yaml").write_text("flags: --training.tokens 3200\n")
    assert steps(submit(BUDGET, profile="steps.yaml")) == 200
    assert steps(submit("--training.steps", "30", profile="tokens.yaml")) == 30
    write_config("tokens = 6400")
    assert steps(submit("--training.steps=30")) == 30


def test_both_lengths_in_one_place_are_rejected():
    with pytest.raises(UsageError, match="command line: both"):
        submit(BUDGET, "--training.steps=30")
    Path("both.yaml").write_text(f"flags: --training.steps 50 {BUDGET}\n")
    with pytest.raises(UsageError, match=r"both\.yaml: both"):
        submit(profile="both.yaml")
    write_config("steps = 100\ntokens = 6400")
    with pytest.raises(UsageError, match=r"c\.toml sets both"):
        submit()


def test_users_script_may_have_both_flags():
    flags = [BUDGET, "--training.steps=30"]
    assert resolve_run_settings({"script": "train.py", "replicas": 1, "flags": flags}, {}, "").flags == flags


@pytest.mark.parametrize("is_in_file", [False, True])
def test_resumes_with_other_batches_end_at_the_budget(is_in_file):
    if is_in_file:
        write_config("tokens = 6400")
    run = saved(*([] if is_in_file else [BUDGET]))
    run = saved(resume=run.name)
    assert "no setting changes" in run.text
    run = saved("--training.global_batch_size=8", resume=run.name)
    assert steps(run) == 20 + (6400 - 20 * 32) // 64
    run = saved("--training.seq_len=4", resume=run.name)
    assert steps(run) == 30 + (6400 - 20 * 32 - 10 * 64) // 32
    assert steps(submit(resume=run.name)) == steps(run)


def test_resume_switches_between_steps_and_tokens():
    run = saved()
    for flag, expected in (BUDGET, 200), ("--training.steps=90", 90), ("--training.tokens=9600", 300):
        run = saved(flag, resume=run.name)
        assert steps(run) == expected
        assert steps(submit(resume=run.name)) == expected


def test_edited_length_in_the_config_replaces_either_flag():
    run = saved(BUDGET)
    assert steps(submit(resume=run.name, config="c.toml")) == 200
    write_config("steps = 70")
    assert steps(submit(resume=run.name, config="c.toml")) == 70
    run = saved("--training.steps=40")
    write_config("tokens = 3200")
    assert steps(submit(resume=run.name, config="c.toml")) == 100


@pytest.mark.parametrize(
    ("preset", "flag", "expected"),
    [("--training.steps=50", BUDGET, 115), (BUDGET, "--training.steps=50", 50), ("--training.tokens=1K", BUDGET, 115)],
)
def test_repeated_profile_does_not_undo_the_length(preset, flag, expected):
    Path("mine.yaml").write_text(f"flags: {preset}\n")
    run = saved(flag, profile="mine.yaml")
    for _ in range(2):
        run = saved(resume=run.name, profile="mine.yaml")
    assert steps(submit("--training.global_batch_size=8", resume=run.name, profile="mine.yaml")) == expected
    assert steps(submit("--training.steps=77", resume=run.name, profile="mine.yaml")) == 77
    assert steps(submit("--training.tokens=9600", resume=run.name, profile="mine.yaml")) == 300


def test_reached_budget_names_the_flag_that_extends_the_run():
    run = saved("--training.tokens=320")
    with pytest.raises(UsageError, match=r"nothing is left to train.*`--training\.tokens 640`"):
        submit(resume=run.name)
    extended = submit("--training.tokens", "640", resume=run.name)
    assert steps(extended) == 20
    assert "the learning rate ends at" in extended.text


def test_initial_weights_do_not_count():
    assert steps(submit(BUDGET, weights=submit().save(10))) == 200


def test_resume_makes_up_for_smaller_elastic_steps(monkeypatch):
    run = saved(BUDGET, replicas=4, batch_schedule="elastic")
    read_contents = on_disk.read_contents
    monkeypatch.setattr(on_disk, "read_contents", lambda path: replace(read_contents(path), shortfall=9))
    assert steps(submit(resume=run.name)) == 203


def test_replay_keeps_the_steps():
    run = saved(BUDGET)
    for replay in submit(replay=run.name), submit(replay=run.name, resume=run.name):
        assert (steps(replay), replay.config.training.tokens) == (200, "")
    assert steps(submit("--training.steps=20", replay=run.name)) == 20


def test_replay_of_a_run_without_a_budget_keeps_the_steps():
    assert steps(submit(replay=saved().name)) == 100


@pytest.mark.parametrize(
    ("method", "flags", "expected"),
    [("local-sgd", [], 240), ("diloco", [], 300), ("diloco", ["--fault_tolerance.sync_steps=7"], 238)],
)
def test_semi_synchronous_run_ends_with_a_sync(method, flags, expected):
    run = submit(f"--training.tokens={233 * 32}", *flags, method=method, replicas=2)
    assert steps(run) == expected
    run.save(100 if not flags else 70)
    assert steps(submit(resume=run.name)) == expected


def test_effective_flags_keep_the_order_of_the_last_flags():
    flags = ["--training.tokens=1", "--training.steps=2", "--training.tokens=3"]
    assert flag_lists.effective_flags(flags) == flags[1:]
