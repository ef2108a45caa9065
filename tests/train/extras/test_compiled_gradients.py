"""The GPU check's comparison of gradients, on real models."""

from functools import partial

import pytest
import torch

from launcher.tools.gpu_check.check_context import Problem
from launcher.tools.gpu_check.speed_check import DEFAULT_CONFIG, FAST_CONFIG, SIMULATED_RANKS, compare_gradients
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_in_processes

pytestmark = pytest.mark.torch
SMALL_MODEL = "--model.flavor=debugmodel", "--model.sizes.n_layers=2", "--training.seq_len=32", "--checkpoint.no_enable"


def measure_in_process(flags, factor, _):
    """Measure a model whose norm layers have the right output, but ``factor`` times the gradient."""
    from launcher.train.extras.gpu_workloads.model_steps import measure_speed

    def forward(norm, values):
        weight = norm.weight.detach() + factor * (norm.weight - norm.weight.detach())
        return torch.nn.functional.rms_norm(values, norm.normalized_shape, weight, norm.eps)

    if factor != 1:
        torch.nn.RMSNorm.forward = forward
    return measure_speed(flags, SIMULATED_RANKS, micro_batches=2)


def measure(config, *flags, factor=1):
    flags = f"--job.config_file={REPOSITORY}/configs/{config}", *SMALL_MODEL, *flags
    return run_in_processes(1, partial(measure_in_process, flags, factor))[0]


def test_gradients_of_both_configs_match_unless_one_has_a_wrong_size_or_sign():
    eager = measure(DEFAULT_CONFIG)
    factors = 1, 1.1, 0.9, -1
    verdicts = [compare_gradients(eager, measure(FAST_CONFIG, "--compile.no_enable", factor=n)) for n in factors]
    assert [isinstance(verdict, Problem) for verdict in verdicts] == [False, True, True, True]
    assert all("in 5 of 21 weights" in verdict for verdict in verdicts[1:])


@pytest.mark.release
@pytest.mark.timeout(900)
def test_rounding_of_inductors_bfloat16_kernels_stays_within_the_tolerances_over_32_layers(monkeypatch):
    monkeypatch.setattr("tests.support.rank_processes.TIMEOUT_SECONDS", 400)
    eager, compiled = (measure(config, "--model.sizes.n_layers=32") for config in (DEFAULT_CONFIG, FAST_CONFIG))
    assert eager.gradients != compiled.gradients
    assert "match the eager model's in all 291 weights" in compare_gradients(eager, compiled)
