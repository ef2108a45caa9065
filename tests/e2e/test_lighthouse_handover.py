"""Real supervisors record whether their start was planned."""

from pathlib import Path

import psutil
import pytest

from launcher.common.events import read_events
from launcher.common.network import free_port
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.hosted import start_hosted
from launcher.lighthouse.process import stop_lighthouse, terminate_supervisor
from launcher.run.directory import Outputs
from tests.support.waiting import eventually
from tests.support.workspace import Workspace


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_only_a_planned_move_of_the_lighthouse_is_a_handover(workspace: Workspace, tmp_path: Path) -> None:
    lighthouse_dir = LighthouseDir(Outputs(tmp_path).lighthouses / "moving")

    def was_handover(start: int = 0) -> bool:
        log = lighthouse_dir.path / f"lighthouse.{lighthouse_dir.latest_generation()}.jsonl"
        eventually(lambda: log.exists() and log.read_text().count("\n") > start, 60, "the start is recorded")
        return list(read_events(log.read_bytes()))[start].is_handover

    def take_over() -> None:
        start_hosted(lighthouse_dir, "127.0.0.1", 2500, lighthouse_dir.latest_generation())

    try:
        take_over()
        terminate_supervisor(lighthouse_dir.address())
        take_over()
        assert was_handover(), "the hosting task exited"

        options = f"--name={lighthouse_dir.name}", "--host=127.0.0.1", f"--port={free_port()}"
        workspace.launcher("lighthouse", "up", "--detach", f"--outputs={tmp_path}", *options)
        assert was_handover(), "the user moved it back"

        (server,) = psutil.Process(lighthouse_dir.address().pid).children()
        server.kill()
        assert not was_handover(1), "the server crashed"

        terminate_supervisor(lighthouse_dir.address())
        take_over()
        assert not was_handover(), "the login node rebooted"
    finally:
        stop_lighthouse(lighthouse_dir)
