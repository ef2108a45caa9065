"""Tests of `launcher/train/rank.py`."""

from __future__ import annotations

import os

import pytest

from launcher.train import rank


def test_the_ranks_of_a_node_share_out_its_network_interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1", "ib1": "10.0.1.1"}.get)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")
    monkeypatch.setenv("TFT_INTERFACES", "ib0,ib1")

    found = []
    for local in range(3):
        monkeypatch.setenv("LOCAL_RANK", str(local))
        rank.select_network_interface()
        found.append((os.environ["GLOO_SOCKET_IFNAME"], os.environ["TFT_RANK_ADDRESS"]))

    assert found == [("ib0", "10.0.0.1"), ("ib1", "10.0.1.1"), ("ib0", "10.0.0.1")]


def test_a_state_travels_over_the_network_of_the_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    """The name of a node may stand for a much slower one."""
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1"}.get)
    monkeypatch.setenv("TFT_INTERFACES", "")
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0,ib1")
    rank.select_network_interface()
    assert os.environ["TFT_RANK_ADDRESS"] == "10.0.0.1"


def test_an_interface_that_the_node_does_not_have_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "w3")
    monkeypatch.setenv("TFT_INTERFACES", "lo,ib7")
    monkeypatch.setenv("LOCAL_RANK", "1")
    with pytest.raises(SystemExit, match=r"error: w3 has no network interface ib7 .* correct `interfaces`"):
        rank.select_network_interface()
