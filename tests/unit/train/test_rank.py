"""Tests of `launcher/train/rank.py`."""

from __future__ import annotations

import os

import pytest

from launcher.train import rank


def test_network_interfaces_are_assigned_to_local_ranks_round_robin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1", "ib1": "10.0.1.1"}.get)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")

    choices = []
    for local in range(3):
        monkeypatch.setenv("LOCAL_RANK", str(local))
        rank.select_network_interface("ib0,ib1")
        choices.append((os.environ["GLOO_SOCKET_IFNAME"], os.environ["TFT_RANK_ADDRESS"]))

    assert choices == [("ib0", "10.0.0.1"), ("ib1", "10.0.1.1"), ("ib0", "10.0.0.1")]


def test_rank_address_for_heals_is_that_of_the_first_gloo_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host name may resolve to an address on a much slower network."""
    monkeypatch.setattr(rank, "interface_address", {"ib0": "10.0.0.1"}.get)
    monkeypatch.setenv("TFT_RANK_ADDRESS", "")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0,ib1")
    rank.select_network_interface("")
    assert os.environ["TFT_RANK_ADDRESS"] == "10.0.0.1"


def test_rank_exits_with_advice_if_its_network_interface_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURMD_NODENAME", "w3")
    monkeypatch.setenv("LOCAL_RANK", "1")
    with pytest.raises(SystemExit, match=r"error: w3 has no network interface ib7 .* correct `interfaces`"):
        rank.select_network_interface("lo,ib7")
