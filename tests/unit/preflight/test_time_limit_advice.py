"""The plan warns if the restarts at the time limit are costly."""

import re
from dataclasses import replace

import pytest

from launcher.config.setting_layers import resolve_settings
from launcher.preflight.checks import PreflightResult
from launcher.preflight.time_limit_advice import describe_time_limit_cost

TRAINING = PreflightResult(file_values={}, samples_per_step=512, typical_tokens_per_second=6000.0)


@pytest.mark.parametrize(
    ("schedule", "limit", "steps", "advice"),
    [
        ("fixed", "1-00:00:00", 3_000_000, None),
        ("fixed", "4:00:00", 3_000_000, "--time 8:00:00"),
        ("elastic", "2:00:00", 3_000_000, "--time 8:00:00"),
        ("elastic", "1-00:00:00", 3_000_000, None),
        ("fixed", "1:00:00", 1000, None),
        ("fixed", "UNLIMITED", 3_000_000, None),
        ("fixed", "", 3_000_000, None),
    ],
)
def test_plan_warns_of_costly_time_limits_until_its_advice_is_followed(tmp_path, schedule, limit, steps, advice):
    settings = resolve_settings({"outputs": str(tmp_path), "replicas": 64}, {})
    training = replace(TRAINING, steps=steps, micro_batches=64, tokens_per_step=2**22, batch_schedule=schedule)
    warning = describe_time_limit_cost(settings, training, limit)
    assert " ".join(re.findall("`(.*?)`", warning)) == (advice or "")

    advised_limit = advice.removeprefix("--time ") if advice else limit
    assert describe_time_limit_cost(settings, training, advised_limit) == ""


@pytest.mark.parametrize(("nodes_per_replica", "warns"), [(1, True), (4, False)])
def test_groups_of_several_nodes_may_finish_before_the_time_limit(tmp_path, nodes_per_replica, warns):
    """The run takes three hours with one node in each group."""
    options = {"outputs": str(tmp_path), "replicas": 64, "nodes_per_replica": nodes_per_replica}
    training = replace(TRAINING, steps=8000, micro_batches=64, tokens_per_step=2**22)
    assert bool(describe_time_limit_cost(resolve_settings(options, {}), training, "1:00:00")) == warns
