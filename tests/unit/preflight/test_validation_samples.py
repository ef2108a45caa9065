"""The validated samples do not depend on the shape of the job, and a resume or a replay keeps them."""

import pytest

from tests.support import resumes
from tests.support.resumes import submit

VALIDATION = "--validation.enable", "--validation.dataset=b", "--validation.steps=2"


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)


def count(run):
    return run.run.manifest().recorded["validation_samples"]


def test_new_runs_of_any_shape_validate_equally_many_samples():
    assert count(submit(*VALIDATION)) == 16
    assert count(submit(*VALIDATION, ranks_per_node=2, replicas=2)) == 16
    assert count(submit(*VALIDATION, nodes_per_replica=4)) == 16
    assert count(submit(*VALIDATION, "--training.local_batch_size=4")) == 16
    assert count(submit(*VALIDATION, "--validation.local_batch_size=3")) == 48
    assert count(submit(*VALIDATION, "--validation.steps=-1")) == 0


@pytest.mark.parametrize(("is_released", "expected"), [(False, 16), (True, 8)])
def test_resume_and_replay_keep_the_samples_of_their_run(is_released, expected):
    parallelism = "--training.local_batch_size=2", "--parallelism.tensor_parallel_degree=2"
    first = submit(*VALIDATION, *parallelism, ranks_per_node=4)
    checkpoint = first.save(20, has_run_files=False)
    if is_released:
        first.make_released()

    replay = submit(replay=first.name, ranks_per_node=4)
    assert count(replay) == count(submit(replay=replay.name, ranks_per_node=4)) == expected
    assert replay.run.manifest().recorded["spreads_validation"] is not is_released
    assert count(submit(replay=first.name, resume=checkpoint, ranks_per_node=4)) == expected

    second = submit("--training.local_batch_size=1", resume=first.name, ranks_per_node=2)
    assert count(second) == count(submit(resume=second.save(30), ranks_per_node=4)) == expected
    assert "not comparable" not in second.text

    changed = submit("--validation.steps=3", resume=first.name, ranks_per_node=4)
    assert count(changed) == 24
    assert "validation losses are not comparable" in changed.text
    assert count(submit(*VALIDATION, weights=checkpoint)) == 16
