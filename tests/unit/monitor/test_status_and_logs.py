"""The commands `launcher status` and `launcher logs`."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.cli.main import main
from launcher.common.events import Event, append_events
from launcher.extras.report import read_history, render_html
from launcher.monitor.display.follow import print_pending_status
from launcher.monitor.display.log_viewer import print_logs
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.logs.rank_logs import read_tail
from tests.support.events import array_task
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep

Command = Callable[..., tuple[int, str, str]]


@pytest.fixture
def launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Return a function that runs a command and returns its exit code, stdout and stderr."""

    def run_command(*args: str) -> tuple[int, str, str]:
        monkeypatch.setattr("sys.argv", ["launcher", *args, f"--outputs={tmp_path}"])
        with pytest.raises(SystemExit) as exited:
            main()
        return int(exited.value.code or 0), *capsys.readouterr()

    return run_command


@pytest.fixture
def crashed_run(run: RunDir) -> RunDir:
    """A run whose replica 1 crashed in rank 3 and restarted. Its directory was moved afterwards."""
    for replica in 0, 1:
        run.log(replica, "out").write_text(f"output of replica {replica}\n")
    for attempt, text in (1, "Traceback\n\x1b[31mValueError: bad <batch>\x1b[0m\n"), (2, "training again\n"):
        run.rank_log_dir(1, attempt).mkdir(parents=True)
        (run.rank_log_dir(1, attempt) / "3.log").write_text(text)
    failure = {"attempt": 1, "code": 1, "cause": "CRASH", "reason": "crashed", "output": "/old/ranks/1.1/3.log"}
    events = [("launch", {"attempt": 1}), ("exit", failure), ("launch", {"attempt": 2})]
    for offset, (kind, fields) in enumerate(events):
        append_events(run.events(1), Event(t=time.time() - 10 + offset, kind=kind, replica=1, fields=fields))
    return run


def test_logs_of_a_task_id_are_those_of_its_group(launcher: Command, crashed_run: RunDir) -> None:
    assert launcher("logs", "50_0")[:2] == (0, "output of replica 0\n")


def test_logs_of_a_rejected_array_are_found_without_task_0(launcher: Command, run: RunDir) -> None:
    run.manifest_path.unlink()
    run.log(1, "err").write_text("error: wrong indices\n")
    assert launcher("logs", "50")[:2] == (0, "error: wrong indices\n")


def test_status_prints_overall_run_state_first_and_omits_event_log(recorded_run: RunDir, launcher: Command) -> None:
    code, out, _ = launcher("status", recorded_run.name)
    assert (code, out.splitlines()[0]) == (0, f"{recorded_run.name}  FINISHED")
    assert "joined" not in out
    assert json.loads(launcher("status", recorded_run.name, "--json")[1])["verdict"] == "finished"


@pytest.mark.parametrize(("days", "is_estimate"), [(2, True), (365, False)])
def test_status_of_queued_run_shows_pending_reason_and_start_time(
    tmp_path: Path, fake_run: FakeRun, days: int, is_estimate: bool
) -> None:
    date = time.strftime("%Y-%m-%d", time.localtime(time.time() + days * 86400))
    fake_run.on("squeue", "--noheader", out=f"77|77|0|PENDING||{date}T15:00:00|(null)|main|Resources\n")
    lines: list[str] = []
    assert print_pending_status(RunDir(tmp_path / "tft-77"), Slurm(fake_run), echo=lines.append) == 0
    assert lines[0].startswith("tft-77  STARTING: ")
    assert "PENDING (Resources)" in lines[0]
    assert (f"Slurm expects it to start at {date} 15:00:00" in lines[0]) == is_estimate


def test_logs_command_defaults_to_rank_that_caused_latest_failure(crashed_run: RunDir, launcher: Command) -> None:
    code, out, err = launcher("logs", crashed_run.name)
    assert (code, out) == (0, "Traceback\nValueError: bad <batch>\n")
    assert "ranks/1.1/3.log" in err


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--replica=0"], "output of replica 0\n"),
        (["--replica=1", "--rank=3"], "training again\n"),
        (["--rank=3", "--attempt=1", "--lines=1"], "ValueError: bad <batch>\n"),
    ],
)
def test_logs_command_prints_log_selected_by_its_options(
    crashed_run: RunDir, launcher: Command, options: list[str], expected: str
) -> None:
    assert launcher("logs", crashed_run.name, *options)[:2] == (0, expected)


@pytest.mark.parametrize(("option", "error"), [("--replica=7", "--replica 0 to 1"), ("--rank=9", "no log for rank 9")])
def test_logs_command_rejects_nonexistent_group_or_rank(
    crashed_run: RunDir, launcher: Command, option: str, error: str
) -> None:
    code, _, err = launcher("logs", crashed_run.name, option)
    assert code == 2
    assert error in err


def test_logs_command_follows_new_lines_until_run_ends(crashed_run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    log = crashed_run.log(0, "out")
    writes = iter(["first ", "half\n", "last\n"])

    def write_more(seconds: float) -> None:
        with log.open("a") as file:
            file.write(text := next(writes))
        if text == "half\n":
            crashed_run.finished.touch()

    replace_sleep(monkeypatch, write_more)
    lines: list[str] = []
    print_logs(crashed_run, [log], 10, follow=True, echo=lines.append, note=lambda line: None)
    assert lines == ["output of replica 0", "first half", "last"]


def test_read_tail_returns_last_log_lines_across_several_read_blocks(tmp_path: Path) -> None:
    lines = [f"line {number}" for number in range(30000)]
    (tmp_path / "log").write_text("\n".join(lines) + "\n")
    assert read_tail(tmp_path / "log", 20000)[0] == lines[-20000:]


def test_html_report_contains_escaped_error_excerpt(crashed_run: RunDir) -> None:
    assert "ValueError: bad &lt;batch&gt;" in render_html(read_history(crashed_run))


def test_single_poll_of_a_starting_run_is_its_status(
    tmp_path: Path, launcher: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torchft/tft-77").mkdir(parents=True)
    monkeypatch.setattr(Slurm, "tasks", lambda self, run: [array_task(0, "PENDING")])
    for options in (), ("--json",):
        result = launcher("monitor", "tft-77", "--once", *options)
        assert result == launcher("status", "tft-77", *options)
        assert result[0] == 0
        assert "starting" in result[1].lower()
