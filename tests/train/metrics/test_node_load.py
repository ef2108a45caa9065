"""Tests of measuring external causes of a slow rank."""

from __future__ import annotations

import multiprocessing
import os
import socket
import threading
import time

import pytest

from launcher.train.metrics import node_load
from launcher.train.metrics.node_load import NodeLoad

pytestmark = pytest.mark.torch


def spin_on_cpu(cpu: int, seconds: float) -> None:
    os.sched_setaffinity(0, {cpu})
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def test_node_load_reports_cpu_wait_time_averaged_over_steps() -> None:
    before = os.sched_getaffinity(0)
    cpu = min(before)
    others = [multiprocessing.get_context("fork").Process(target=spin_on_cpu, args=(cpu, 0.6)) for _ in range(2)]
    load = NodeLoad()
    started = time.monotonic()
    try:
        for other in others:
            other.start()
        spin_on_cpu(cpu, 0.5)
    finally:
        os.sched_setaffinity(0, before)
    assert 0.02 < load.take_report(5)["delayed"] < (time.monotonic() - started) / 5, (
        "the delay should be averaged over five steps"
    )
    for other in others:
        other.join()


def test_node_load_reports_send_rate_only_for_traffic_to_other_nodes() -> None:
    load = NodeLoad()
    with socket.create_server(("127.0.0.1", 0)) as server:
        for source, is_other_node in (("127.0.0.1", False), ("127.0.0.2", True)):
            client = socket.create_connection(server.getsockname(), source_address=(source, 0))
            peer = server.accept()[0]
            with client, peer:
                data = bytes(64 * node_load.MIN_SAMPLE_BYTES)
                sender = threading.Thread(target=client.sendall, args=(data,))
                sender.start()
                remaining = len(data)
                while remaining:
                    remaining -= len(peer.recv(node_load.MIN_SAMPLE_BYTES))
                sender.join()
                assert client.fileno() > 0, "the socket was closed"

                report = load.take_report(1)
                assert ("sends" in report) is is_other_node
                assert report.get("sends", 1e8) > 1e6
                assert "sends" not in load.take_report(1), "nothing more was sent"
