"""Zero, negative and huge config values either work or are rejected before submission."""

from __future__ import annotations

import copy
import math
from operator import attrgetter
from pathlib import Path

import pytest

from launcher.config import titan_config
from launcher.preflight import defaults
from launcher.preflight.setting_rules import find_out_of_range

HUGE = 10**30


@pytest.fixture(scope="module")
def parsed_config():
    flags = ["--job.custom_config_module=torchtitan.components.ft.config", "--validation.enable"]
    return titan_config.parse_job_config(Path("/dev/null"), flags)


def with_field(config, name, value):
    config = copy.deepcopy(config)
    section, _, key = name.rpartition(".")
    setattr(attrgetter(section)(config), key, value)
    return config


@pytest.mark.parametrize(
    ("name", "rejected", "accepted"),
    [
        ("training.steps", [HUGE], [10**12]),
        ("training.global_batch_size", [10**12], [-1, 2**20]),
        ("comm.init_timeout_seconds", [0, -1, HUGE], [1, 10**9]),
        ("comm.trace_buf_size", [HUGE], [-1, 0]),
        ("fault_tolerance.process_group_timeout_ms", [0, -1], [1]),
        ("validation.seq_len", [0, -1], [1]),
        ("validation.local_batch_size", [0, -1, HUGE], [1]),
        ("validation.freq", [0, -1], [HUGE]),
        ("metrics.log_freq", [0, -1], [HUGE]),
        ("debug.seed", [-1, 2**32], [None, 0]),
        ("checkpoint.keep_latest_k", [], [0, -1, HUGE]),
    ],
)
def test_out_of_range_config_value_is_rejected_with_field_name(parsed_config, name, rejected, accepted):
    for value in rejected:
        (error,) = find_out_of_range(with_field(parsed_config, name, value), has_replica_groups=True)
        assert error.startswith(f"{name} must be")
    for value in accepted:
        assert not [*find_out_of_range(with_field(parsed_config, name, value), has_replica_groups=True)]


@pytest.mark.parametrize(("max_norm", "override"), [(0.0, "inf"), (-1.0, "inf"), (math.nan, "inf"), (0.5, None)])
def test_max_norm_that_is_not_positive_disables_clipping(parsed_config, max_norm, override):
    config = with_field(parsed_config, "training.max_norm", max_norm)
    assert dict(defaults.derived_overrides(config, "hsdp", {}, [])).get("training.max_norm") == override
