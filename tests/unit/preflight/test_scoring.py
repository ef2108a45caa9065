"""A run of 0 steps validates its initial weights, and needs nothing that only training needs."""

import shutil

import pytest

from launcher.common.errors import UsageError
from launcher.data.mix import VALIDATION_SAMPLES_KEY
from launcher.jobs import run_table
from launcher.jobs.run_checkpoints import find_checkpoint
from tests.support import resumes
from tests.support.resumes import submit

SCORE = "--training.steps=0"
VALIDATION = ("--validation.enable", "--validation.dataset=b", "--validation.steps=3")


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    "options", [{}, {"method": "diloco"}, {"batch_schedule": "1:2,10:4"}, {"keep_every": 20}], ids=str
)
def test_finished_run_is_scored_with_its_own_samples_and_without_its_training_data(options):
    trained = submit(*VALIDATION, "--training.tokens=3200", name="main", **options)
    checkpoint = trained.save(trained.config.training.steps)
    shutil.rmtree("outputs/assets/a")

    scored = submit(SCORE, resume="tft-1")
    manifest = scored.run.manifest()
    assert f"scoring the weights in {checkpoint.absolute()}, without training" in scored.text
    assert "warning" not in scored.text
    assert (manifest.is_scoring, manifest.saves, manifest.method, manifest.initial_step) == (True, False, "hsdp", 0)
    assert manifest.recorded[VALIDATION_SAMPLES_KEY] == trained.run.manifest().recorded[VALIDATION_SAMPLES_KEY] == 24
    assert scored.run.job_name() != "main", "the name must keep selecting the training run"


def test_run_without_validation_is_scored_on_any_sets():
    checkpoint = submit().save(20)
    for start in {"resume": checkpoint}, {"weights": checkpoint}:
        scored = submit(SCORE, "--validation.dataset=a,b", **start)
        assert "a, b, on all samples of 8 tokens" in scored.text
        assert "warning" not in scored.text


def test_scoring_without_weights_or_data_gets_one_error():
    with pytest.raises(UsageError, match=r"no weights: add --from FOLDER or --resume RUN"):
        submit(SCORE)
    submit().save(20)
    with pytest.raises(UsageError, match=r"^[^\n]*missing[^\n]*--validation\.dataset[^\n]*$"):
        submit(SCORE, "--validation.dataset=missing", resume="tft-1")


def test_list_and_export_name_the_checkpoint_that_a_run_scored():
    checkpoint = submit().save(20)
    scored = submit(SCORE, "--validation.dataset=b", resume="tft-1").run
    assert run_table._describe_parent(scored) == "tft-1 step 20"
    with pytest.raises(UsageError, match=f"it only scored {checkpoint.absolute()}"):
        find_checkpoint(scored)
