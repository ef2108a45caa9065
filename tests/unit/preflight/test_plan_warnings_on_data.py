"""The plan states what a run really reads and at which learning rate it ends. The advised flags remove each warning."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from launcher.checkpoints.export_defaults import SOURCE_KEY
from launcher.common.errors import UsageError
from launcher.preflight.resuming.repeated_data import choose_new_seed
from launcher.run.directory import Outputs
from launcher.train.export_folder import describe_source
from tests.support import resumes
from tests.support.data_files import write_tokens
from tests.support.resumes import submit


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


def advised_flag(run, warning):
    return re.search(rf"warning: .*{warning}.*`(--\S+)`", run.text)[1]


def test_second_and_third_stage_reshuffle_the_data_that_an_earlier_one_has_read():
    Path("c.toml").write_text(f"{resumes.CONFIG}[debug]\nseed = 42")
    first = submit()
    second = submit(weights=first.save(20))
    assert second.samples(1, 2) != first.samples(1, 2)
    assert f"{first.name} has read a in the order of seed 42" in second.text
    checkpoint = second.save(20)
    assert submit(resume=second.name).samples(21, 22) == second.samples(21, 22)
    assert submit(replay=second.name).samples(1, 2) == second.samples(1, 2)

    Path("outputs/assets/a").rename("outputs/assets/renamed")
    Path("outputs/assets/a").symlink_to("renamed")
    third = submit("--training.dataset=renamed=1,b=1", weights=checkpoint)
    assert len({run.config.debug.seed for run in (first, second, third)}) == 3


def test_second_stages_of_a_sweep_over_seeds_stay_different():
    seeds = set()
    for seed in (0, 1, 2):
        Path("c.toml").write_text(f"{resumes.CONFIG}[debug]\nseed = {seed}\n")
        first = submit()
        seeds |= {seed, submit(weights=first.save(20)).config.debug.seed}
    assert len(seeds) == 6


@pytest.mark.parametrize(
    ("dataset", "is_run_deleted", "is_reshuffled"), [("a", False, True), ("b", False, False), ("a", True, True)]
)
def test_run_from_an_export_does_not_repeat_the_samples(dataset, is_run_deleted, is_reshuffled):
    first = submit()
    Path("export").mkdir()
    Path("export/config.json").write_text(json.dumps({SOURCE_KEY: describe_source(first.save(20))}))
    if is_run_deleted:
        shutil.rmtree(first.run.path)
    flags = ["--checkpoint.initial_load_path=export", f"--training.dataset={dataset}"]

    new_seed = choose_new_seed(resumes.parse_quickly(Path("c.toml"), flags), flags, Outputs(Path("outputs")))

    assert bool(new_seed) == is_reshuffled
    assert not new_seed or new_seed.note.startswith(first.name)


def test_seed_stays_for_a_flag_for_other_data_and_for_a_run_that_has_started_with_it():
    first = submit()
    checkpoint = first.save(20)
    assert submit("--training.dataset=b", weights=checkpoint).config.debug.seed is None
    repeating = submit("--debug.seed=0", weights=checkpoint)
    assert repeating.samples(1, 2) == first.samples(1, 2)

    # Versions up to 1.15 repeated the order without a flag.
    repeating.edit_manifest(extra_args=[flag for flag in repeating.run.manifest().extra_args if "seed" not in flag])
    assert submit(replay=repeating.name).samples(1, 2) == first.samples(1, 2)
    assert submit(resume=repeating.save(10)).samples(11, 12) == first.samples(11, 12)


@pytest.mark.parametrize(
    ("inherited", "outcome"),
    [
        ("--lr_scheduler.total_steps=1000", "never decays"),
        ("--lr_scheduler.total_steps=50", "does not finish its decay"),
        ("--lr_scheduler.min_lr_factor=1", "never decays"),
    ],
)
def test_cooldown_that_does_not_decay_gets_warning(inherited, outcome):
    first = submit(inherited, "--training.steps=30")
    first.save(20)
    unchanged = submit(resume=first.name).text
    assert "the learning rate ends at" in unchanged
    assert "warning" not in unchanged

    cooldown = ("--training.steps=40", "--lr_scheduler.decay_ratio=0.5")
    fixed = submit(*cooldown, advised_flag(submit(*cooldown, resume=first.name), outcome), resume=first.name)
    assert "the learning rate ends at 4e-05 at step 40" in fixed.text
    assert "warning" not in fixed.text


def test_dataset_flag_overrides_the_configs_path_and_two_flags_get_a_warning():
    expected = submit("--training.dataset=b").samples(1, 2)
    resumes.write_dataset("data/web", 3)
    assert "overrides" not in submit("--training.dataset_path=data/web").text
    Path("c.toml").write_text(resumes.CONFIG.replace('dataset = "a"', 'dataset = "label"\ndataset_path = "data/web"'))
    assert "overrides" not in submit().text

    assert submit("--training.dataset=b").samples(1, 2) == expected
    for label in "label", "web":
        assert "will have read data/web" in submit(f"--training.dataset={label}").text

    overridden = submit("--training.dataset=b", "--training.dataset_path=data/web")
    assert "will have read data/web" in overridden.text
    fixed = submit("--training.dataset=b", advised_flag(overridden, "overrides the dataset name b"))
    assert fixed.samples(1, 2) == expected


def test_validation_file_in_training_folder_gets_warning():
    write_tokens(Path("outputs/assets/a/web.val"), range(20))
    assert "look like validation or test data: web.val." in submit().text


def test_new_run_does_not_validate_on_its_training_data_but_a_resume_and_a_replay_do():
    resumes.write_dataset("outputs/assets/copy", 1, [700])
    for name in "copy", "outputs/assets/a/part0.bin":
        with pytest.raises(UsageError, match="the training data contains the validation set") as caught:
            submit("--validation.enable", f"--validation.dataset={name}")
    deliberate = submit("--validation.enable", re.search("`(--.*)`", str(caught.value))[1])
    assert "too optimistic" in deliberate.text

    # Versions up to 2.0 created such runs.
    deliberate.edit_manifest(extra_args=[*deliberate.run.manifest().extra_args, "--validation.dataset=copy"])
    checkpoint = deliberate.save(10)
    for run in submit(resume=deliberate.name), submit(replay=deliberate.name):
        assert "warning: the training data contains text from the validation set copy" in run.text
    with pytest.raises(UsageError, match="the training data contains the validation set"):
        submit("--validation.enable", "--validation.dataset=copy", weights=checkpoint)


@pytest.mark.parametrize("lengths", [(20, 20), (20, 30)], ids=["same length", "other length"])
def test_shared_boilerplate_gets_only_a_warning(lengths):
    for name, token, length in zip(["train", "held"], [0, 1000], lengths, strict=True):
        documents = [[*range(400), *[token + number] * length] for number in range(40)]
        write_tokens(Path("outputs/assets", name, "a"), *documents)
    run = submit("--training.dataset=train", "--validation.enable", "--validation.dataset=held")
    assert "warning: the training data contains text from the validation set held" in run.text


@pytest.mark.parametrize("remainder", ["old.source", "old.bin"])
def test_gap_that_may_be_intended_gets_only_warning(remainder):
    Path("outputs/assets/a", remainder).touch()
    assert re.search(r"warning: .* is incomplete: .*old\.idx", submit().text)
