"""Tests of the estimate of a run's duration and network cost that `submit` prints."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from launcher.common.events import Event, append_events
from launcher.config.setting_layers import resolve_settings
from launcher.extras.estimates.duration import describe_duration, describe_transport
from launcher.node import transport_choice
from launcher.preflight.checks import PreflightResult
from launcher.run.directory import Outputs
from tests.support.paths import REPOSITORY
from tests.support.runs import MANIFEST

LLAMA = {"model": {"name": "llama3", "flavor": "8B"}}
TRAINING = PreflightResult(
    file_values=LLAMA,
    steps=20_000,
    tokens_per_step=524_288,
    samples_per_step=64,
    micro_batches=8,
    parameters=8_030_261_248,
    typical_tokens_per_second=6000.0,
    has_only_fsdp=True,
    sum_buffer_bytes=32 << 30,
    part_buffer_bytes=32 << 30,
)


@pytest.fixture(autouse=True)
def _recent_nccl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_choice, "LEGACY_GPU_CHECK_RESULT", tmp_path / "none")
    monkeypatch.setattr(transport_choice, "library_versions", lambda: {"nvidia-nccl-cu13": "2.29.7"})


def estimate(outputs: Path, training: PreflightResult = TRAINING, **options: Any) -> list[str]:
    return list(describe_duration(resolve_settings({"outputs": str(outputs), "replicas": 8, **options}, {}), training))


def parse_hours(line: str) -> list[float]:
    """Return the durations in ``line``, in hours."""
    return [int(match[1]) + int(match[2]) / 60 for match in re.finditer(r"(\d+) h (\d+) min", line)]


def test_duration_estimate_without_earlier_run_gives_times_and_advice_for_infiniband_and_ethernet(
    tmp_path: Path,
) -> None:
    time, advice = estimate(tmp_path)
    assert "10.5 billion tokens take about 7 h 42 min over InfiniBand" in time
    assert "or 47 h 15 min over 100 Gbit/s Ethernet" in time
    assert "6,000 tokens/s on each of 64 GPUs (calculated" in time
    assert "over 100 Gbit/s Ethernet" in advice, "with overlap, InfiniBand needs no advice"
    assert "--nodes-per-replica" not in advice, "a model cannot be sharded over Ethernet"
    assert estimate(tmp_path, overlap="off")[1] == (
        "the gradient exchange takes an estimated 13% of each step over InfiniBand: "
        "4% with `-- --training.global_batch_size=448` "
        "(needs 160 GiB of host memory per node for gradient sums), or 6% with `--replicas 4 --nodes-per-replica 2`. "
        "With another batch size, adjust training.steps to keep the number of tokens"
    )
    assert estimate(tmp_path, container="image.sif") == estimate(tmp_path, overlap="off")

    assert parse_hours(estimate(tmp_path, replace(TRAINING, initial_step=10_000))[0])[0] == pytest.approx(
        7.68 / 2, abs=0.02
    )
    assert "InfiniBand" not in estimate(tmp_path, replace(TRAINING, transport="gloo"))[0]
    assert estimate(tmp_path, replace(TRAINING, typical_tokens_per_second=0.0)) == [], "the speed is unknown"
    assert len(estimate(tmp_path, replicas=1)) == 1, "one group exchanges nothing"


@pytest.mark.parametrize(
    ("row", "network_index", "options"),
    [
        ("InfiniBand, 8 .{1,3} 400 Gbit/s", 0, {}),
        ("InfiniBand, with `--overlap off`", 0, {"overlap": "off"}),
        ("Ethernet, 100 Gbit/s, with `--sums float8`", 1, {"sums": "float8"}),
        ("Ethernet, 100 Gbit/s, with `--sums bfloat16`", 1, {"sums": "bfloat16"}),
        ("Ethernet, 100 Gbit/s", 1, {}),
    ],
)
def test_duration_estimate_matches_the_speedup_table_in_the_manual(
    tmp_path: Path, row: str, network_index: int, options: dict[str, str]
) -> None:
    (cells,) = re.findall(rf"^\| {row} \| (.*) \|$", (REPOSITORY / "docs/guides/network.md").read_text(), re.MULTILINE)
    training = replace(TRAINING, steps=10_000)
    (single_group_hours,) = parse_hours(estimate(tmp_path, training, replicas=1)[0])
    times = [
        parse_hours(estimate(tmp_path, training, replicas=nodes, **options)[0])[network_index] for nodes in (2, 4, 7, 8)
    ]
    assert [single_group_hours / duration for duration in times] == pytest.approx(
        [float(cell) for cell in cells.split(" | ")], abs=0.06
    )


def create_earlier_run(outputs: Path, number: int, *, settings: Any = LLAMA, groups: int = 8, **options: Any) -> None:
    """Create a run that has recorded its speed over NCCL."""
    run = Outputs(outputs).run_for_array(number)
    run.create(
        replace(
            MANIFEST,
            run=run.name,
            settings=settings,
            created=float(number),
            tokens_per_step=524_288,
            micro_batches=8,
            ranks_per_group=8,
        )
    )
    network = Event(t=1.0, kind="network", replica=0, fields={"transport": "nccl", "exchange": 0.1})
    metrics = {"tokens_per_second": 3000.0, "busy_seconds": 2.0, "participants": groups, **options}
    append_events(run.events(0), network, Event(t=2.0, kind="metrics", replica=0, fields=metrics))


def test_duration_estimate_uses_the_speed_of_an_earlier_run_of_the_same_model(tmp_path: Path) -> None:
    create_earlier_run(tmp_path, 5)
    create_earlier_run(tmp_path, 6, settings={"model": {"flavor": "70B"}}, tokens_per_second=500.0)
    line, advice = estimate(tmp_path, overlap="off")
    assert "take about 15 h 10 min, with 3,000 tokens/s on each of 64 GPUs (measured in tft-5)" in line
    assert advice.startswith("the gradient exchange takes an estimated 26% of each step: ")
    without_size = estimate(tmp_path, replace(TRAINING, parameters=0), overlap="off")
    assert without_size[0] == line
    assert without_size[1].startswith("the gradient exchange takes an estimated 26% of each step: ")


def test_duration_estimate_extrapolates_from_a_run_with_fewer_groups(tmp_path: Path) -> None:
    """Two groups needed 0.4 s to sum their gradients, and eight need 1.75 times as long."""
    create_earlier_run(tmp_path, 5, groups=2)
    line, advice = estimate(tmp_path, overlap="off")
    assert "4,096 tokens/s on each of 64 GPUs (measured in tft-5)" in line
    assert parse_hours(line) == [pytest.approx(20_000 * (2.0 + 0.7 + 0.018) / 3600, abs=0.02)]
    assert advice.startswith("the gradient exchange takes an estimated 26% of each step: ")


def test_duration_estimate_ignores_earlier_run_with_another_transport_and_adjusts_for_overlap(tmp_path: Path) -> None:
    create_earlier_run(tmp_path, 5)  # It used NCCL without overlap.
    assert "(calculated" in estimate(tmp_path, replace(TRAINING, transport="gloo"))[0]
    assert parse_hours(estimate(tmp_path)[0]) == [pytest.approx(20_000 * (2.0 + 0.018) / 3600, abs=0.1)]


@pytest.mark.parametrize(
    ("options", "plan", "ending", "backend"),
    [
        ({}, {}, "gradients over NCCL, during the backward pass", "NCCL"),
        ({"overlap": "off"}, {}, "gradients over NCCL, without overlap", "NCCL"),
        ({}, {"transport": "gloo"}, "gradients over TCP", "TCP"),
        ({"device": "cpu"}, {}, "gradients over TCP", "TCP"),
        ({}, {"method": "diloco"}, "weights over TCP", "TCP"),
        ({}, {"method": "diloco", "transport": "nccl"}, "weights over NCCL, without overlap", "NCCL"),
    ],
)
def test_transport_implied_by_settings_is_reported_and_used_for_duration_estimate(
    tmp_path: Path, options: dict[str, str], plan: dict[str, Any], ending: str, backend: str
) -> None:
    settings = resolve_settings({"outputs": str(tmp_path), "replicas": 8, **options}, {})
    training = replace(TRAINING, **plan)
    assert describe_transport(settings, training).endswith(ending)
    assert ("InfiniBand" in next(describe_duration(settings, training))) == (backend == "NCCL")
    measured = next(describe_duration(settings, training, {"nccl": 4e10, "gloo": 1e8}))
    assert re.findall(r"over (NCCL|TCP)", measured) == [backend]


def test_no_gradient_transport_is_reported_for_a_single_replica_group() -> None:
    assert describe_transport(resolve_settings({"replicas": 1}, {}), TRAINING) == ""


@pytest.mark.parametrize("micro_batches", [8, 128])
def test_duration_advice_suggests_one_larger_batch_size_that_divides_among_groups(
    tmp_path: Path, micro_batches: int
) -> None:
    sizes = {"samples_per_step": 8 * micro_batches, "tokens_per_step": 65_536 * micro_batches}
    training = replace(TRAINING, micro_batches=micro_batches, **sizes)  # type: ignore[arg-type]
    for groups in range(2, 9):
        text = " ".join(estimate(tmp_path, training, replicas=groups, overlap="off"))
        (samples,) = set(re.findall(r"global_batch_size=(\d+)", text))
        assert int(samples) > training.samples_per_step
        assert int(samples) % (8 * groups) == 0


def test_submit_does_not_suggest_forcing_overlap_after_failed_gpu_check(tmp_path: Path) -> None:
    transport_choice.record_gpu_check(Outputs(tmp_path), overlap_passed=False)
    text = describe_transport(resolve_settings({"outputs": str(tmp_path), "replicas": 2}, {}), TRAINING)
    assert "without overlap" in text
    assert "gpu-check` did not verify" in text
    assert "--overlap on" not in text
