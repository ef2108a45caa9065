"""Measure the Python work that keeps a GPU waiting: between two steps, and during a checkpoint save.

    python -m benchmarks.host_time [--groups 2,4] [--keep MACHINE]

The last table has the constants of the cost model (``launcher/preflight/step_time.py``) that follow from the
result. ``support/idle_device.py`` and ``support/save_cost.py`` describe the methods. The ranks log to
``outputs/step_cost.log``. The benchmark takes about six minutes on two cores.
"""

from __future__ import annotations

import argparse
import multiprocessing
from collections.abc import Mapping, Sequence
from statistics import linear_regression, mean
from typing import TypedDict

from benchmarks import step_cost
from benchmarks.support import save_cost
from benchmarks.support.results import format_table, keep
from benchmarks.support.step_cost_setup import BUILTIN_TRAINER, MANY_TENSORS, PLAIN_HSDP, STOCK_TORCHFT, System

#: The measured steps. All systems log every tenth step, and the kit also has work that recurs every 10 or 15 s.
IDLE_STEPS = {PLAIN_HSDP: 10, STOCK_TORCHFT: 10, BUILTIN_TRAINER: 30}
WARM_UP_STEPS = 2
#: The model, its layers and the ranks of the saving group.
SAVED_STATES = ("8B", 32, 8), ("8B", 32, 32), ("70B", 80, 64)
REPEATED_SAVES = 3

#: The idle milliseconds of the slowest rank in each step, by number of groups and system name.
IdleTimes = Mapping[str, Mapping[str, Sequence[float]]]


class SaveCost(TypedDict):
    model: str
    tensors: int
    ranks: int
    first_seconds: float
    repeated_seconds: list[float]


def measure_idle_ms(system: System, groups: int) -> list[float]:
    """Return the idle time of the slowest rank in each step, because all ranks of all groups wait for it."""
    with step_cost.start_system(system, MANY_TENSORS, groups) as train:
        steps = train(WARM_UP_STEPS + IDLE_STEPS[system])[WARM_UP_STEPS:]
    return [round(1e3 * max(rank.idle_seconds for rank in step), 2) for step in steps]


def measure_save_cost(model: str, layers: int, ranks: int) -> SaveCost:
    saves = 1 + REPEATED_SAVES
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        result = pool.apply_async(save_cost.measure_saves, (layers, ranks, saves))
        first, *repeated = result.get(saves * save_cost.SAVE_TIMEOUT_SECONDS)
    tensors = len(save_cost.list_weights(layers))
    return SaveCost(model=model, tensors=tensors, ranks=ranks, first_seconds=first, repeated_seconds=repeated)


def derive_constants(idle_ms: IdleTimes, saves: Sequence[SaveCost]) -> dict[str, float]:
    """Return the cost model's constants, with two significant digits."""
    extra_ms = mean(mean(each[BUILTIN_TRAINER.name]) - mean(each[PLAIN_HSDP.name]) for each in idle_ms.values())
    per_shard, per_tensor = linear_regression(
        [save["ranks"] for save in saves], [mean(save["repeated_seconds"]) / save["tensors"] for save in saves]
    )
    planning_seconds = sum(save["first_seconds"] - mean(save["repeated_seconds"]) for save in saves)
    constants = {
        "HOST_SECONDS": extra_ms / 1000,
        "SAVE_SECONDS_PER_TENSOR": per_tensor,
        "SAVE_SECONDS_PER_SHARD": per_shard,
        "PLAN_SECONDS_PER_SHARD": planning_seconds / sum(save["tensors"] * save["ranks"] for save in saves),
    }
    return {name: float(f"{value:.2g}") for name, value in constants.items()}


def format_tables(idle_ms: IdleTimes, saves: Sequence[SaveCost]) -> dict[str, str]:
    """Return the tables by their names on the results page."""
    idle_rows = [["Groups", *(system.name for system in IDLE_STEPS)]]
    for groups, systems in idle_ms.items():
        idle_rows.append([groups, *(f"{mean(ms):.1f} ms ({min(ms):.1f} to {max(ms):.1f})" for ms in systems.values())])

    save_rows = [["Model", "Tensors", "Ranks", "First save", "Repeated save"]]
    for save in saves:
        times = f"{save['first_seconds']:.1f} s", f"{mean(save['repeated_seconds']):.1f} s"
        save_rows.append([save["model"], str(save["tensors"]), str(save["ranks"]), *times])

    constant_rows = [["Constant", "Value"]]
    constant_rows += [[f"`{name}`", f"{value:g}"] for name, value in derive_constants(idle_ms, saves).items()]
    return {
        "idle times": format_table(idle_rows),
        "saves": format_table(save_rows),
        "constants": format_table(constant_rows),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--groups", type=step_cost.parse_counts, default="2,4", help="numbers of groups, each at least 2"
    )
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    step_cost.prepare_ranks()
    idle_ms = {
        str(groups): {system.name: measure_idle_ms(system, groups) for system in IDLE_STEPS}
        for groups in options.groups
    }
    saves = [measure_save_cost(*state) for state in SAVED_STATES]
    tables = format_tables(idle_ms, saves)
    print("\n\n".join(tables.values()))
    keep("host_time", options.keep, {"idle_ms": idle_ms, "saves": saves}, tables)


if __name__ == "__main__":
    main()
