"""Tests for the cost model, and for the figures that the manual takes from it."""

import json
import operator
import re
import runpy
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from statistics import mean

import pytest

from launcher.preflight import step_time
from tests.support.paths import REPOSITORY
from tests.support.waiting import slowdown

lost_time = import_module("docs.getting-started.lost_time")
Assumptions, Scenario = lost_time.Assumptions, lost_time.Scenario
SCRIPT = REPOSITORY / "docs" / "getting-started" / "need.py"
PAGE = SCRIPT.with_name("when-to-use.md")


def run_script(*flags):
    return subprocess.run([sys.executable, SCRIPT, *flags], capture_output=True, text=True, timeout=60 * slowdown())


def read_percentages(output, label):
    """Return the percentages in the first table row that contains the label."""
    row = next(line for line in output.splitlines() if label in line)
    return [float(number) for number in re.findall(r"([\d.]+)%", row)]


def test_manual_has_the_figures_that_lost_time_script_prints_by_default():
    output = run_script().stdout
    section = PAGE.read_text().partition("## Time lost")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\|.*", section)
    assert len(rows) > 2
    assert set(rows) <= set(output.splitlines())
    [ethernet] = re.findall("On Ethernet, .*", section)
    expected = [read_percentages(output, f"Ethernet | {system}")[1] for system in ("HSDP", "Replica groups")]
    assert read_percentages(ethernet, "On Ethernet") == expected
    for row in ("| NVRx |", "| No time limit |", "| No overlap |"):
        assert row in section, "the page must include the least favorable comparisons"


def test_recommendation_of_the_readme_follows_from_the_cost_model():
    output = run_script().stdout
    for case in ("Base case", "Shipped batch", "No time limit"):
        kit, script = (read_percentages(output, f"{case} | {system}") for system in ("Replica groups, fixed", "HSDP"))
        assert kit == pytest.approx(script, abs=1)
    kit = read_percentages(output, "4 hours | Replica groups, elastic")
    for peer in ("HSDP", "NVRx"):
        assert all(map(operator.le, kit, read_percentages(output, f"4 hours | {peer}")))


@pytest.mark.release
def test_break_even_table_has_a_verdict_for_each_size_and_peer():
    rows = run_script("--break-even").stdout.splitlines()[2:]
    assert [len(re.findall("Win|Tie|Loss", row)) for row in rows] == [8] * 8


@pytest.mark.parametrize("loss", [lost_time.hsdp_loss, lost_time.one_group_loss, lost_time.replica_group_loss])
def test_every_system_pays_for_all_four_causes_which_add_up_to_its_loss(loss):
    run = Scenario(nodes=8, assumed=Assumptions(), batch_factor=8, gigabytes_per_second=320)
    parts = lost_time.split_loss(loss, run)
    assert min(parts) > 1e-5
    assert sum(parts) == pytest.approx(loss(run))


@pytest.mark.parametrize("minutes", [10, 40, 60, 200])
def test_retry_script_saves_at_its_best_interval_unless_one_is_given(minutes):
    best, given = (Scenario(nodes=8, assumed=Assumptions(checkpoints=interval)) for interval in (None, minutes))
    assert lost_time.hsdp_loss(best) < lost_time.hsdp_loss(given)


def test_failures_do_not_raise_the_cost_of_time_limits_unless_a_replacement_waits_for_hours():
    def cost(**assumptions):
        run = Scenario(nodes=256, assumed=Assumptions(**assumptions), gigabytes_per_second=320)
        return lost_time.split_loss(lost_time.replica_group_loss, run).time_limits

    assert cost() == pytest.approx(cost(failures=0.01), rel=0.03)
    assert cost(queue=240) > 1.1 * cost()


def test_one_group_sends_no_more_than_plain_hsdp_with_several_micro_batches():
    run = Scenario(nodes=8, assumed=Assumptions(), batch_factor=8, gigabytes_per_second=7)
    assert lost_time.one_group_loss(run) == pytest.approx(lost_time.hsdp_loss(run), rel=0.01)


def test_failure_of_all_groups_costs_a_restart_and_half_of_the_save_interval():
    rare, always = (Scenario(nodes=8, assumed=Assumptions(common=share, limit=0)) for share in (0, 1))
    minutes = 1.9 + 5 + 500 * rare.step.seconds(rare.network) / 60 / 2
    extra_loss = lost_time.replica_group_loss(always) - lost_time.replica_group_loss(rare)
    assert extra_loss == pytest.approx(minutes * rare.assumed.failures_per_minute(8), rel=0.03)


@pytest.mark.parametrize(("nodes", "groups", "share"), [(2, 2, 8), (8, 8, 8), (32, 32, 2), (64, 16, 1), (256, 32, 1)])
def test_large_batch_has_the_groups_and_micro_batches_that_the_manual_advises(nodes, groups, share):
    step = Scenario(nodes=nodes, assumed=Assumptions(), batch_factor=8).step
    assert (step.groups, step.micro_batches) == (groups, groups * share)


def test_ninth_micro_batch_of_a_group_adds_two_copies_of_the_embedding_gradient():
    step = Scenario(nodes=2, assumed=Assumptions()).step
    seven, eight, nine = (step.with_batch(2 * share).fixed_seconds for share in (7, 8, 9))
    assert (nine - eight) - (eight - seven) == pytest.approx(2 * 263e6 / 20e9, rel=0.02)


@pytest.mark.parametrize(
    ("nodes", "factor", "is_cheapest"), [(8, 1, True), (8, 8, False), (2, 1, True), (64, 1, False)]
)
def test_one_group_gains_a_tenth_of_a_percent_only_where_the_manual_offers_it(nodes, factor, is_cheapest):
    run = Scenario(nodes=nodes, assumed=Assumptions(), batch_factor=factor, gigabytes_per_second=320)
    assert (lost_time.replica_group_loss(run) - lost_time.one_group_loss(run) > 0.001) is is_cheapest


@pytest.mark.parametrize("model", ["8B", "70B"])
def test_saves_at_the_advised_intervals_of_large_runs_cost_under_a_tenth_of_a_percent(model):
    page = (REPOSITORY / "docs" / "guides" / "long-runs.md").read_text()
    [(interval, flags)] = re.findall(rf"(?m)^\| {model} on .* \| (\d+) \|.*\| `(--.*)` \|$", page)
    assert flags.endswith(f"--interval {interval}")
    output = run_script("--split", *flags.split()).stdout
    for batch in ("fixed", "elastic"):
        _, saves, _, _ = read_percentages(output, batch)
        assert 0 < saves < 0.1


def test_replica_groups_pay_for_each_save_and_plan_once_per_time_limit():
    often, seldom, never = (
        Scenario(nodes=64, assumed=Assumptions(interval=steps, common=0)) for steps in (100, 1000, float("inf"))
    )
    planning = lost_time.save_downtime(never)
    assert planning == pytest.approx(291 * 32 * step_time.PLAN_SECONDS_PER_SHARD / 86400)
    saving = lost_time.save_downtime(seldom) - planning
    extra_loss = lost_time.replica_group_loss(often) - lost_time.replica_group_loss(seldom)
    assert 0 < extra_loss == pytest.approx(9 * saving, rel=0.05)


def test_lead_that_a_worse_case_removes_is_a_tie():
    need = runpy.run_path(str(SCRIPT))
    run = Scenario(nodes=8, assumed=Assumptions(), is_elastic=True)
    cases = run.assumed, replace(run.assumed, host=2 * run.assumed.host), replace(run.assumed, pause=0.5)
    base, *worse = sorted(lost_time.replica_group_loss(replace(run, assumed=case)) for case in cases)
    peer_losses = base - 1e-6, base + 1e-6, worse[0] + 1e-6, worse[1] + 1e-6
    outcomes = [need["compare_with_peer"](run, lambda _, loss=loss: loss) for loss in peer_losses]
    assert outcomes == ["Loss", "Tie", "Tie", "Win"]


@pytest.mark.parametrize(
    ("loss", "minutes"),
    [("manual_loss", 7), ("hsdp_loss", 9), ("launcher_run_loss", 9), ("nvrx_loss", 7), ("replica_group_loss", 5)],
)
def test_every_system_pays_for_a_daily_time_limit(loss, minutes):
    unlimited, daily = (
        getattr(lost_time, loss)(Scenario(nodes=2, assumed=Assumptions(limit=limit))) for limit in (0, 1440)
    )
    assert daily - unlimited == pytest.approx(minutes / 1440, rel=0.06)


def test_lost_time_script_runs_with_only_the_standard_library(tmp_path):
    result = subprocess.run(
        [sys.executable, "-I", "-S", SCRIPT, "--gpus=16"], cwd=tmp_path, capture_output=True, timeout=60
    )
    assert result.returncode == 0, result.stderr


def test_constants_of_the_step_time_model_match_the_host_time_benchmark():
    page = (REPOSITORY / "benchmarks" / "results" / "README.md").read_text()
    published = {name: float(value) for name, value in re.findall(r"\| `(\w*SECONDS\w*)` \| (\S+) \|", page)}
    assert len(published) == 4
    assert {name: getattr(step_time, name) for name in published} == published


@pytest.mark.torch
def test_pauses_in_lost_time_model_match_goodput_benchmark():
    from benchmarks.support.goodput_report import FAILURE_SHARES
    from benchmarks.support.scaled_systems import ELASTIC, TWO_NODE_GROUPS

    runs = json.loads((REPOSITORY / "benchmarks" / "results" / "goodput.json").read_text())["runs"]

    def pauses(system, failure):
        return [
            run["lost_seconds"][failure] - run["missing_group_seconds"][failure]
            for run in runs
            if run["system"] == system.name and failure in run["lost_seconds"]
        ]

    one_node, two_nodes = (
        sum(
            share * mean(pauses(system, failure) or pauses(ELASTIC, failure)) / 60
            for failure, share in FAILURE_SHARES.items()
        )
        for system in (ELASTIC, TWO_NODE_GROUPS)
    )
    assert one_node == pytest.approx(Assumptions().pause, rel=0.3)
    assert two_nodes == pytest.approx(Assumptions().pause + Assumptions().multinode, rel=0.3)


@pytest.mark.parametrize(("nodes", "is_affected"), [(16, False), (32, True)])
def test_lost_time_model_adds_the_multinode_pause_only_for_groups_of_several_nodes(nodes, is_affected):
    short, long = (
        lost_time.replica_group_loss(Scenario(nodes=nodes, assumed=Assumptions(multinode=pause))) for pause in (0, 5)
    )
    assert (long > short) is is_affected


#: The limits below bound the kit's own costs, so they refer to a fixed speed. A faster step raises their share.
AT_6000_TOKENS_PER_SECOND = Assumptions(limit=0, compute=10.9)


@pytest.mark.parametrize(("batch_factor", "limit"), [(1, 0.02), (8, 0.003)])
def test_estimated_lost_time_of_replica_groups_on_64_gpus_is_at_most_two_percent(batch_factor, limit):
    scenario = Scenario(nodes=8, assumed=AT_6000_TOKENS_PER_SECOND, batch_factor=batch_factor, gigabytes_per_second=320)
    assert lost_time.replica_group_loss(scenario) <= limit


@pytest.mark.parametrize("flags", [["--failures=3000"], ["--queue=100000"], ["--ethernet=0.001", "--failures=500"]])
def test_estimated_lost_time_stays_between_0_and_100_percent_for_extreme_inputs(flags):
    losses = [float(number) for number in re.findall(r"(-?[\d.]+)%", run_script("--gpus=16,256", *flags).stdout)]
    assert len(losses) == 46
    assert 0 <= min(losses) <= max(losses) <= 100


def test_lost_time_scenarios_use_all_nodes_and_give_each_group_a_micro_batch():
    for nodes in range(2, 300):
        step = Scenario(nodes=nodes, assumed=Assumptions()).step
        assert step.micro_batches >= step.groups
        assert step.groups * step.nodes_per_group == nodes


def test_lost_time_model_counts_gpus_left_idle_by_an_uneven_batch():
    scenarios = (Scenario(nodes=nodes, assumed=AT_6000_TOKENS_PER_SECOND) for nodes in (6, 8))
    six, eight = map(lost_time.replica_group_loss, scenarios)
    assert eight < 0.02 < 1 / 3 < six


@pytest.mark.parametrize("is_elastic", [False, True])
def test_auto_batch_loses_under_three_percent_with_2_to_64_groups_of_one_node(monkeypatch, is_elastic):
    monkeypatch.setattr(lost_time, "LARGE_GROUP_NODES", 1)
    run = Scenario(
        nodes=2, assumed=Assumptions(limit=0), gigabytes_per_second=320, has_auto_batch=True, is_elastic=is_elastic
    )
    assert max(lost_time.replica_group_loss(replace(run, nodes=nodes)) for nodes in range(2, 65)) < 0.03


def test_replica_groups_and_hsdp_lose_the_same_time_without_failures_and_the_kits_own_work(monkeypatch):
    monkeypatch.setattr(lost_time, "save_downtime", lambda scenario: 0)
    monkeypatch.setattr(step_time, "GPU_MEMORY_BANDWIDTH", float("inf"))
    for name in ("NETWORK_HOP_SECONDS", "LOCAL_HOP_SECONDS"):
        monkeypatch.setattr(step_time, name, 0)
    scenario = Scenario(nodes=8, assumed=Assumptions(failures=0, limit=0, host=0, save=0), gigabytes_per_second=320)
    assert 0 < lost_time.hsdp_loss(scenario) == pytest.approx(lost_time.replica_group_loss(scenario))


def test_lost_time_script_explains_the_cost_of_an_uneven_batch():
    output = run_script("--gpus=48", "--limit=0").stdout
    assert read_percentages(output, "Shipped batch | Replica groups, fixed") == [34]
    assert "6 replica groups cannot share the shipped 8 micro-batches evenly" in output


@pytest.mark.parametrize(("groups", "elastic", "fixed"), [(8, 1, 1), (7, 7 / 8, 1 / 2), (3, 3 / 8, 1 / 3)])
def test_lost_time_model_keeps_all_surviving_groups_busy_only_with_an_elastic_batch(groups, elastic, fixed):
    scenario = Scenario(nodes=8, assumed=Assumptions(compute=1e4))
    for is_elastic, throughput in ((True, elastic), (False, fixed)):
        rate = scenario.step.batches_per_second(scenario.network, 8 - groups, is_elastic=is_elastic)
        assert rate * scenario.step.seconds(scenario.network) == pytest.approx(throughput, rel=1e-3)


@pytest.mark.parametrize("loss", [lost_time.hsdp_loss, lost_time.nvrx_loss])
def test_peers_pay_for_spare_nodes_only_if_that_saves_time(loss, monkeypatch):
    small, large = (Scenario(nodes=nodes, assumed=Assumptions(queue=240)) for nodes in (2, 256))
    best = loss(small), loss(large)
    monkeypatch.setattr(lost_time, "SPARE_COUNTS", [0])
    assert best[0] == loss(small)
    assert best[1] < loss(large) / 4


def test_higher_failure_rate_increases_lost_time():
    default, frequent = (run_script("--gpus=256", "--failures", rate).stdout for rate in ("3.8", "24"))
    for label in ("Manual", "retry script"):
        assert read_percentages(frequent, label)[-1] > read_percentages(default, label)[-1]


def test_lost_time_model_counts_gradient_exchange_for_plain_hsdp_too():
    """On two nodes, 10 GB take 10 s at 1 GB/s, and each node computes for 10 s."""
    output = run_script("--gpus=16", "--gradients=10", "--ethernet=1", "--compute=10", "--hidden=0").stdout
    assert read_percentages(output, "Ethernet | HSDP") == [50]


def test_lost_time_model_limits_exchange_overlap_to_the_backward_pass():
    """The last of eight micro-batches has a backward pass of 1 s, which leaves 12 of the 13 s of transfer exposed."""
    output = run_script("--gpus=16", "--gradients=13", "--ethernet=1", "--compute=12", "--hidden=100").stdout
    assert read_percentages(output, "Ethernet | HSDP") == [50]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--gpus", "12"], "at least two nodes"),
        (["--gpus", "many"], "at least two nodes"),
        (["--failures", "0"], "greater than 0"),
        (["--ethernet", "0"], "greater than 0"),
        (["--queue", "-1"], "must not be negative"),
        (["--gpus", "80000"], "at most 16384"),
        (["--queue", "nan"], "finite"),
        (["--limit", "5"], "at least 20 minutes"),
        (["--hangs", "2"], "between 0 and 1"),
    ],
)
def test_lost_time_script_rejects_invalid_option_values(flags, message):
    result = run_script(*flags)
    assert result.returncode == 2
    assert message in result.stderr


@pytest.mark.release
def test_break_even_table_warns_about_the_options_that_it_ignores():
    result = run_script("--break-even", "--queue=120", "--gpus=64")
    assert (result.returncode, re.findall(r"ignores (--\w+)", result.stderr)) == (0, ["--gpus", "--queue"])
