"""What the benchmarks calculate: a wrong sum would be a wrong claim."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks import arena
from benchmarks.goodput_account import Commit, Failure, ideal, losses, schedule, total_losses, useful
from benchmarks.progress import Progress
from benchmarks.recovery import Result, stall
from benchmarks.titan import COMMIT


def steps(numbers: range, begin: float, *replicas: int) -> list[Commit]:
    return [Commit(begin + i, step, r) for i, step in enumerate(numbers) for r in replicas]


def test_a_schedule_is_the_same_for_the_same_seed_and_stays_in_its_time() -> None:
    failures = schedule(3, 40, 600.0, 3)
    assert failures == schedule(3, 40, 600.0, 3) != schedule(4, 40, 600.0, 3)
    assert len(failures) == 40
    assert all(0 < f.at < 600 and f.victim in range(3) for f in failures)


def test_work_that_was_lost_again_does_not_count() -> None:
    whole = steps(range(10), 0.0, 0, 1)
    again = steps(range(5, 8), 20.0, 0)
    assert useful(whole, 9.5) == 20
    assert useful(whole + again, 30.0) == 2 * 5 + 3
    assert useful(whole, 4.5) == 10


def test_beginnings_anew_are_counted() -> None:
    whole = steps(range(10), 0.0, 0, 1)
    assert total_losses(whole) == 0
    assert total_losses(whole + steps(range(6), 20.0, 0, 1)) == 1
    assert total_losses(whole + steps(range(6), 20.0, 0, 1) + steps(range(4), 40.0, 1)) == 2


def test_the_ideal_counts_overlapping_starts_once() -> None:
    assert ideal([], 100.0, 2, 10.0) == 1
    assert ideal([Failure(10, 0), Failure(15, 0)], 100.0, 2, 10.0) == pytest.approx(1 - 15 / 200)
    assert ideal([Failure(95, 0)], 100.0, 2, 10.0) == pytest.approx(1 - 5 / 200)


def test_what_a_lost_group_costs_is_told_from_pauses() -> None:
    """Of two groups one is lost for 4 steps, each of which takes the other one twice as long."""
    both, alone = steps(range(10), 0.5, 0, 1), [Commit(12.0 + 2 * i, 10 + i, 0) for i in range(4)]
    found = losses([*steps(range(-5, 0), -4.5, 0, 1), *both, *alone], 20.0, 2, 1.0)
    assert (found.useful, found.fewer_groups, found.pauses) == pytest.approx((14 / 20, 4 / 20, 2 / 20))


def test_a_result_takes_the_place_of_the_older_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arena, "RESULTS", tmp_path)
    (tmp_path / "README.md").write_text("# Measured\n\n## Some heal\n\nold\n")
    (tmp_path / "goodput.svg").touch()

    for name, text in {"some_heal": "new", "goodput": "| 1 |"}.items():
        arena.keep(name, "2 cores", {"seconds": 1}, text)

    page = (tmp_path / "README.md").read_text()
    assert [line for line in page.splitlines() if line.startswith("#")] == ["# Measured", "## Goodput", "## Some heal"]
    assert "old" not in page
    assert "![Goodput](goodput.svg)\n\n| 1 |\n\n## Some" in page
    assert '"seconds": 1' in (tmp_path / "goodput.json").read_text()


def test_a_result_records_its_commit_and_uncommitted_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    results = tmp_path / "benchmarks" / "results"
    results.mkdir(parents=True)
    (results / "README.md").write_text("# Results\n\n")
    monkeypatch.setattr(arena, "REPOSITORY", tmp_path)
    monkeypatch.setattr(arena, "RESULTS", results)

    def git(*args: str) -> str:
        identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        return subprocess.check_output(["git", *identity, *args], cwd=tmp_path, text=True, timeout=60).strip()

    def recorded_commit() -> str:
        arena.keep("heal", "2 cores", {"commit": "from the previous results"}, "table")
        commit = str(json.loads((results / "heal.json").read_text())["commit"])
        assert f"measured at commit `{commit}`" in (results / "README.md").read_text()
        return commit

    git("init")
    assert recorded_commit() == "unknown"
    git("add", ".")
    git("commit", "--message=Add results")
    head = git("rev-parse", "--short=8", "HEAD")
    assert recorded_commit() == head
    assert recorded_commit() == head  # the results that were just saved do not make the tree dirty
    (tmp_path / "train.py").touch()
    assert recorded_commit() == f"{head}-dirty"


def test_each_figure_has_its_program() -> None:
    _, *sections = re.split(r"(?m)^## ", (arena.RESULTS / "README.md").read_text())
    for section in sections:
        name = section.partition("\n")[0].lower().replace(" ", "_")
        assert f"`python benchmarks/{name}.py`" in section
        assert (arena.REPOSITORY / "benchmarks" / f"{name}.py").exists()


def test_a_step_counts_when_its_line_is_whole_and_steps_that_come_again_are_not_new(tmp_path: Path) -> None:
    progress = Progress(tmp_path)
    assert progress.newest == 0
    (tmp_path / "steps").write_text("100.0 14\n100.2 15\n109.0 11\n109.2 1")
    assert progress.steps()[-1] == (109.0, 11)
    assert progress.newest == 15


def test_the_commits_of_torchtitan_are_read_from_its_log() -> None:
    line = (
        "[rank0]:[titan] 2026-12-23 03:02:49,715 - torchft.manager - INFO - "
        "[torchtitan_ft_0:d0a0270f-1ef5/0 - step 52] should_commit=True enough_replicas=True, errored=None\n"
    )
    of_other_rank = line.replace("/0 - step", "/1 - step")
    assert COMMIT.findall(line + of_other_rank) == [("2026-12-23 03:02:49,715", "d0a0270f-1ef5", "52", "True")]


def test_failures_after_which_nobody_came_back_stand_in_the_table() -> None:
    assert stall(Result(stall=[5.18, 5.24])) == "5.2 s (2 runs)"
    assert stall(Result(stall=[4.0])) == "4.0 s (1 run)"
    assert stall(Result(stall=[2.0, 1.0, 4.0])) == "2.0 s (1.0 to 4.0, 3 runs)"
    assert stall(Result(stall=[2.0, 4.0], died=1, lost=1)) == (
        "3.0 s (2.0 to 4.0, 2 runs); the survivor also exited in 1 of 3 runs; no step within 400 s in 1 of 3 runs"
    )


@pytest.mark.torch
def test_a_system_that_came_back_only_sometimes_does_not_look_better() -> None:
    from benchmarks.comeback import Result, words

    assert words([Result(23.4)]) == "23.4 s"
    assert words([Result(30.0), Result(20.0), Result(70.0)]) == "30.0 s (20.0 s to 1 min 10 s)"
    assert words([Result(), Result(20.0), Result(ended=70.0)]) == "20.0 s; no recovery in 2 of 3 runs"
    assert words([Result(ended=70.0)]) == "no recovery: the job exited after 1 min 10 s"
