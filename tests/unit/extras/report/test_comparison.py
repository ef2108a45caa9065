"""The page that compares several runs."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from launcher.cli.main import main
from launcher.common.errors import UsageError
from launcher.common.events import append_events
from launcher.common.events.event_types import MetricsEvent, ValidationEvent
from launcher.extras.report import plots, read_history, write_comparison
from launcher.extras.report.page import render_html
from launcher.run.directory import RunDir
from tests.support.html import visible_text


def edit_manifest(run: RunDir, /, **fields: object) -> RunDir:
    run.manifest_path.write_text(json.dumps(json.loads(run.manifest_path.read_text()) | fields))
    return run


def copy_run(run: RunDir, name: str, **fields: object) -> RunDir:
    return edit_manifest(RunDir(Path(shutil.copytree(run.path, run.path.with_name(name)))), run=name, **fields)


@pytest.fixture
def plotted(monkeypatch: pytest.MonkeyPatch) -> list[tuple]:
    """Collect the curves and the range of each plot instead of drawing it."""
    calls = []
    monkeypatch.setattr(plots, "plot_runs", lambda *arguments, width: calls.append(arguments) or "")
    return calls


def test_report_of_two_runs_shows_their_figures_and_only_the_settings_that_differ(
    recorded_run: RunDir, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = list(recorded_run.manifest().extra_args)
    edit_manifest(recorded_run, extra_args=flags, resolved_config={"optimizer": {"weight_decay": 0.1}})
    other_flags = [*flags, "--optimizer.weight_decay=0.3", "--job.description=<script>", "--my.api_key=hunter2hunter2"]
    copy_run(recorded_run, "tft-7", job_name="decay", extra_args=other_flags, resolved_config={})
    monkeypatch.setenv("TFT_OUTPUTS", str(recorded_run.path.parent.parent))
    monkeypatch.setattr("sys.argv", ["launcher", "report", recorded_run.name, "tft-7"])
    with pytest.raises(SystemExit) as exited:
        main()
    assert not exited.value.code
    assert capsys.readouterr().out == f"{recorded_run.comparison}\n"

    html = recorded_run.comparison.read_text()
    text = visible_text(html)
    for part in "tft-7 (decay)", "Goodput 80.0% 80.0%", "Failures 1, costing 0.9 s", "optimizer.weight_decay 0.1 0.3":
        assert part in text
    assert "training.steps" not in text
    assert "hunter2" not in html
    assert "<script>" not in html
    assert not re.search(r"(src|href)=\"[^#]|url\((?!#)|#0a0b", html), "the page must not load external resources"


def test_scaled_run_shows_its_first_and_final_size(recorded_run: RunDir) -> None:
    scaled = copy_run(recorded_run, "tft-7")
    with scaled.events(0).open("a") as file:
        file.write('{"t":1795183600,"kind":"resize","replicas":5}\n')
    text = visible_text(write_comparison([recorded_run, scaled]).read_text())
    assert "Replica groups 2 2, finally 5" in text


def test_command_has_no_gpu_hours_because_only_it_knows_its_ranks(recorded_run: RunDir) -> None:
    command = copy_run(recorded_run, "tft-7", script="srun", python="python3")
    write_comparison([recorded_run, command])
    assert visible_text(recorded_run.comparison.read_text()).count(", of which ") == 1
    assert " hours " in visible_text(render_html(read_history(recorded_run)))
    assert " hours " not in visible_text(render_html(read_history(command)))


def test_losses_of_runs_with_different_batches_share_one_axis_of_tokens(recorded_run: RunDir, plotted: list) -> None:
    larger = copy_run(recorded_run, "tft-7", tokens_per_step=2 * 8192)
    with larger.events(0).open("a") as file:
        file.write('{"t":1795183600,"kind":"validation","replica":0,"step":50,"dataset":"web","loss":5.5}\n')
    text = visible_text(write_comparison([recorded_run, larger]).read_text())
    assert "Validation loss on web - 5.5000 after step 50" in text

    (training, training_range), *_, (validation, validation_range) = plotted
    (_, first), (second_style, second) = training
    assert {2 * tokens: loss for tokens, loss in first.items()} == second
    assert validation == [(second_style, {50 * 2 * 8192: 5.5})]
    assert training_range == validation_range == (min(first), max(second))


def test_run_without_tokens_or_events_is_compared_by_step(recorded_run: RunDir, plotted: list) -> None:
    empty = copy_run(recorded_run, "tft-7", tokens_per_step=0)
    for path in empty.path.glob("*.*"):
        if path != empty.manifest_path:
            path.unlink()
    text = visible_text(write_comparison([recorded_run, empty]).read_text())
    assert "Training loss by step" in text
    assert "Goodput 80.0% -" in text
    assert plotted[0][1][1] <= 120


def write_signature(run: RunDir, **parts: str) -> None:
    run.signature.parent.mkdir(exist_ok=True)
    run.signature.write_text(json.dumps(parts))


def test_every_part_of_the_signatures_and_the_kits_own_settings_are_compared(recorded_run: RunDir) -> None:
    edit_manifest(recorded_run, recorded={"max_skipped_steps": 0})
    other = copy_run(recorded_run, "tft-7", recorded={"max_skipped_steps": 5})
    names = "module my_model", "the training or validation data", "the [model] settings", "the GPU type", "--sums"
    write_signature(recorded_run, **dict.fromkeys([*names, "module same", "has grown"], "old"))
    write_signature(other, **dict.fromkeys([*names, "module added"], "new"), **{"module same": "old"})
    text = visible_text(write_comparison([recorded_run, other]).read_text()).lower()
    for row in (*(f"{name} old new" for name in names), "module added - new", "--max-skipped-steps 0 5"):
        assert row.lower() in text
    assert "module same" not in text
    assert "has grown" not in text

    other.signature.unlink()
    text = visible_text(write_comparison([recorded_run, other]).read_text())
    assert "Hashes of the code and data recorded unknown" in text


def resume_at(parent: RunDir, name: str, step: int, losses: dict[int, float]) -> RunDir:
    """Create a run that continues ``parent``, and that logs each of ``losses`` for training and for validation."""
    run = RunDir(parent.path.with_name(name))
    run.path.mkdir()
    shutil.copy(parent.manifest_path, run.manifest_path)
    edit_manifest(run, run=name, resumed_run=parent.name, initial_step=step, created=parent.manifest().created + 1)
    for at, loss in losses.items():
        append_events(run.events(0), MetricsEvent(t=1795190000 + at, replica=0, step=at, loss=loss))
        append_events(run.events(0), ValidationEvent(t=1795190000 + at, replica=0, step=at, dataset="web", loss=loss))
    return run


def test_resumed_run_has_the_steps_failures_and_hours_of_its_earlier_runs(recorded_run: RunDir, plotted: list) -> None:
    second = resume_at(recorded_run, "tft-7", 120, {130: 3.0, 140: 2.0, 150: 1.0})
    third = resume_at(second, "tft-8", 140, {150: 2.5})
    own = read_history(recorded_run)
    text = visible_text(write_comparison([third, recorded_run]).read_text())
    assert "Failures including earlier runs 1 1" in text
    assert re.search(r"hours including earlier runs (\S+) \1 ", text)
    assert "Best validation loss on web 2.0000 after step 140 -" in text
    ((_, joined), (_, first)), _ = plotted[0]
    assert joined == first | {130 * 8192: 3.0, 140 * 8192: 2.0, 150 * 8192: 2.5}

    history = read_history(third)
    assert history.totals == own.totals
    assert "Best validation loss 2.0000 web, after step 140" in visible_text(render_html(history))

    edit_manifest(second, recorded={"validation_samples": 8})
    edit_manifest(third, recorded={"validation_samples": 16})
    assert read_history(third).validation == {"web": {150: 2.5}}, "losses on other samples are not comparable"

    shutil.rmtree(recorded_run.path)
    assert "0 or more, because the logs of an earlier run are missing" in write_comparison([third, second]).read_text()


def test_branches_get_only_their_share_of_the_parent_and_a_chart_from_the_fork(
    recorded_run: RunDir, plotted: list
) -> None:
    recorded_run.mark_saved(120)
    branches = [resume_at(recorded_run, name, 100, {110: 3.0}) for name in ("tft-7", "tft-8")]
    assert 0.7 < read_history(branches[0]).totals.gpu_hours / read_history(recorded_run).totals.gpu_hours < 0.95
    assert "Training loss by tokens, from the fork" in write_comparison(branches).read_text()
    assert {x_range for _, x_range in plotted} == {(8192, 110 * 8192), (100 * 8192, 110 * 8192)}


def test_advice_for_an_unwritable_directory_names_all_runs(
    recorded_run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = copy_run(recorded_run, "tft-7")
    monkeypatch.setattr("os.access", lambda *_: False)
    with pytest.raises(UsageError, match=f"launcher report {recorded_run.path} {other.path}`"):
        write_comparison([recorded_run, other])


def test_compare_command_points_to_report(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["launcher", "compare", "first", "tft-7"])
    with pytest.raises(SystemExit):
        main()
    assert "launcher report first tft-7`" in capsys.readouterr().err
