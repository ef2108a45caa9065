"""Tests of writing and reading the variables that the launcher passes to the ranks."""

import dataclasses

import pytest

from launcher.common.protocol.rank_settings import RankSettings, rank_variables
from launcher.config.settings import Settings


def test_rank_settings_round_trip_through_environment_variables() -> None:
    examples = {str: "text", int: 7, float: 2.5, bool: True}
    values = {field.name: examples[type(field.default)] for field in dataclasses.fields(RankSettings)}

    assert dataclasses.asdict(RankSettings.from_env(rank_variables(**values))) == values


def test_rank_variables_writes_only_the_given_fields_even_if_empty() -> None:
    assert rank_variables(storage="", replica=0) == {"TFT_STORAGE": "", "REPLICA_GROUP_ID": "0"}


def test_default_rank_environment_has_same_variables_and_values_as_released_versions() -> None:
    released = {
        "TFT_SUMS": "exact",
        "TFT_COMPARE_EVERY": "256",
        "TFT_MAX_SKIPPED_STEPS": "0",
        "TFT_KEEP_EVERY": "0",
        "TFT_START_WAIT": "300",
        "TFT_MIN_REPLICAS": "1",
        "TFT_RESTARTS": "3",
        "TFT_MIN_STEP_SECONDS": "0.0",
        "TFT_QUORUM_EACH_STEP": "False",
    }

    assert Settings().rank_env().items() >= released.items()


def test_rank_settings_use_defaults_for_empty_false_and_unexpanded_variables() -> None:
    env = {"NUM_REPLICA_GROUPS": "", "TFT_QUORUM_EACH_STEP": "False", "TFT_KEEP_EVERY": "$STEPS"}

    assert RankSettings.from_env(env) == RankSettings()


def test_rank_settings_from_env_rereads_changed_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for address in ("10.0.0.1", "10.0.0.2"):
        monkeypatch.setenv("TFT_RANK_ADDRESS", address)
        assert RankSettings.from_env().rank_address == address
