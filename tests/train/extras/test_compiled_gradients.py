"""The GPU check's comparison of gradients, on real models."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from launcher.tools.gpu_check.check_context import Problem
from launcher.tools.gpu_check.speed_check import DEFAULT, REFERENCE, SIMULATED_RANKS, compare_gradients
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_in_processes

pytestmark = pytest.mark.torch
SMALL_MODEL = "--model.flavor=debugmodel", "--model.sizes.n_layers=2", "--training.seq_len=32", "--checkpoint.no_enable"


def measure_in_process(flags, is_reference, factor, region, _):
    """Measure a model whose norm layers have the right output, but ``factor`` times the gradient in ``region``."""
    from launcher.tools.gpu_check.workloads.model_steps import measure_speed

    def forward(norm, values):
        factors = torch.ones_like(norm.weight)
        factors[region] = factor
        weight = norm.weight.detach() + factors * (norm.weight - norm.weight.detach())
        return torch.nn.functional.rms_norm(values, norm.normalized_shape, weight, norm.eps)

    if factor != 1:
        torch.nn.RMSNorm.forward = forward
    return measure_speed(flags, SIMULATED_RANKS, micro_batches=2, is_reference=is_reference)


def measure(variant, *flags, factor=1, region=...):
    flags = f"--job.config_file={REPOSITORY}/configs/{variant.config}", *variant.flags, *SMALL_MODEL, *flags
    return run_in_processes(1, partial(measure_in_process, flags, variant is REFERENCE, factor, region))[0]


@pytest.fixture(scope="module")
def eager():
    return measure(REFERENCE)


def test_gradients_of_both_steps_match_unless_one_has_a_wrong_size_or_sign(eager):
    factors = 1, 1.1, 0.9, -1
    verdicts = [compare_gradients("it", eager, measure(DEFAULT, "--compile.no_enable", factor=n)) for n in factors]
    assert [isinstance(verdict, Problem) for verdict in verdicts] == [False, True, True, True]
    assert all("in 5 of 21 weights" in verdict for verdict in verdicts[1:])


def test_wrong_gradient_in_the_shard_of_another_rank_is_detected(eager):
    last_shard = slice(-32, None)
    faulty = measure(DEFAULT, "--compile.no_enable", factor=-1, region=last_shard)
    assert "in 5 of 21 weights" in compare_gradients("it", eager, faulty)


def measure_single_elements(_):
    """Return the norm of the compared values for gradients that are 3 in one element, and otherwise 0."""
    from launcher.tools.gpu_check.workloads.model_steps import _sample_gradients

    layer = torch.nn.Linear(5_000_001, 1, bias=False)
    model = SimpleNamespace(parts=[layer], device=torch.device("cpu"))
    norms = []
    for position in (0, 123_457, 5_000_000):
        layer.weight.grad = torch.zeros_like(layer.weight)
        layer.weight.grad[0, position] = 3
        norms.append(math.hypot(*_sample_gradients(model)["weight"].values))
    return norms


def test_every_element_of_a_gradient_reaches_the_compared_values():
    assert run_in_processes(1, measure_single_elements) == [[3, 3, 3]]


@pytest.mark.release
@pytest.mark.timeout(900)
def test_rounding_of_inductors_bfloat16_kernels_stays_within_the_tolerances_over_32_layers(monkeypatch):
    monkeypatch.setattr("tests.support.rank_processes.TIMEOUT_SECONDS", 400)
    eager, compiled = (measure(variant, "--model.sizes.n_layers=32") for variant in (REFERENCE, DEFAULT))
    assert eager.gradients != compiled.gradients
    assert "match the eager model's in all 291 weights" in compare_gradients("it", eager, compiled)
