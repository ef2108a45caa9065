"""The page that compares several runs."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from launcher.cli.main import main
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
