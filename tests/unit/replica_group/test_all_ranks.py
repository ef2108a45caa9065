"""An attempt that ends before its ranks have started reports the real reason and cleans up."""

from __future__ import annotations

import threading
from unittest.mock import Mock

import pytest

from launcher.extras.own_command.processes import command_process
from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.replica_group import all_ranks
from tests.support.waiting import eventually


def spec_for(directory, *nodes):
    flags = ["python", "train.py"]
    folder = directory / "ranks" / "0.1"
    return LaunchSpec(entry="", flags=flags, env={}, folder=str(folder), ranks=1, master="n0:1", nodes=list(nodes))


@pytest.mark.parametrize("ranks_class", [Ranks, CommandProcess])
def test_sigterm_while_waiting_for_another_node_keeps_exit_code_and_stops_that_node(tmp_path, monkeypatch, ranks_class):
    class NodeInProlog:
        __init__ = Mock(return_value=None)
        wait_until_reached = Mock(side_effect=SystemExit(143))
        abort, wait = Mock(), Mock()

    monkeypatch.setattr(LaunchSpec, "for_node", Mock())
    monkeypatch.setattr(all_ranks, "RemoteRanks", NodeInProlog)
    with pytest.raises(SystemExit, match="143"), all_ranks.launch_ranks(spec_for(tmp_path, "n0", "n1"), ranks_class):
        pass
    NodeInProlog.abort.assert_called_once()
    NodeInProlog.wait.assert_called_once()


def test_command_that_cannot_be_spawned_reports_that_error_and_leaves_no_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(command_process, "spawn_command", Mock(side_effect=OSError("Disk quota exceeded")))
    threads = set(threading.enumerate())
    with pytest.raises(OSError, match="quota"), all_ranks.launch_ranks(spec_for(tmp_path, "n0"), CommandProcess):
        pass
    eventually(lambda: set(threading.enumerate()) <= threads, 10, "the command's threads exit")
