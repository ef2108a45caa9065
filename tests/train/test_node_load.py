"""What slows a rank down from outside."""

from __future__ import annotations

import multiprocessing
import os
import socket
import threading
import time

import pytest

from launcher.train import node_load
from launcher.train.node_load import NodeLoad

pytestmark = pytest.mark.torch


def be_busy(processor: int, seconds: float) -> None:
    os.sched_setaffinity(0, {processor})
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def test_it_is_known_for_how_long_others_had_the_processor() -> None:
    before = os.sched_getaffinity(0)
    processor = min(before)
    others = [multiprocessing.get_context("fork").Process(target=be_busy, args=(processor, 0.6)) for _ in range(2)]
    around = NodeLoad()
    began = time.monotonic()
    try:
        for other in others:
            other.start()
        be_busy(processor, 0.5)
    finally:
        os.sched_setaffinity(0, before)
    assert 0.02 < around.take_report(5)["delayed"] < (time.monotonic() - began) / 5, "of each of five steps"
    for other in others:
        other.join()


def test_the_speed_of_connections_to_other_nodes_is_known() -> None:
    around = NodeLoad()
    with socket.create_server(("127.0.0.1", 0)) as door:
        for source, is_other_node in (("127.0.0.1", False), ("127.0.0.2", True)):
            one = socket.create_connection(door.getsockname(), source_address=(source, 0))
            other = door.accept()[0]
            with one, other:
                data = bytes(64 * node_load.MIN_SAMPLE_BYTES)
                sender = threading.Thread(target=one.sendall, args=(data,))
                sender.start()
                left = len(data)
                while left:
                    left -= len(other.recv(node_load.MIN_SAMPLE_BYTES))
                sender.join()
                assert one.fileno() > 0, "still ours"

                found = around.take_report(1)
                assert ("sends" in found) is is_other_node
                assert found.get("sends", 1e8) > 1e6
                assert "sends" not in around.take_report(1), "nothing more was sent"
