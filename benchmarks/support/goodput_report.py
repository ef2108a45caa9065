"""Turn the runs of ``goodput.py`` into tables, and into curves of goodput against the failure rate."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from benchmarks.support import scale, scaled_systems
from benchmarks.support.scaled_run import HANG, KILL, NODE_DOWN, POWER_LOSS, SAVE, STALL, Record
from benchmarks.support.scaled_systems import COMPARED_SYSTEMS, DEFAULT_NODE_TIMEOUT, TWO_NODE_GROUPS, System
from launcher.jobs.lost_time import GPUS_PER_NODE, Assumptions

ASSUMED = Assumptions()
#: The cost model's shares of the failures. Broken nodes are divided evenly between the two kinds.
FAILURE_SHARES = {
    HANG.name: ASSUMED.hangs,
    KILL.name: 1 - ASSUMED.hangs - ASSUMED.broken,
    NODE_DOWN.name: ASSUMED.broken / 2,
    POWER_LOSS.name: ASSUMED.broken / 2,
}
MARKED_GPUS = 64, 1024, 16384
MAX_FAILURES_PER_HOUR = 10
COLUMNS = KILL.name, HANG.name, NODE_DOWN.name, POWER_LOSS.name, STALL.name, SAVE.name


def step_seconds(records: Sequence[Record], system: str) -> list[float]:
    return [seconds for record in records if record["system"] == system for seconds in record["step_seconds"]]


def losses(records: Sequence[Record], system: str, event: str) -> list[float]:
    own = (record["lost_seconds"] for record in records if record["system"] == system)
    return [lost[event] for lost in own if event in lost]


def throughput(records: Sequence[Record], system: str) -> float:
    """Return the throughput without failures and saves, relative to a system without any overhead."""
    return scale.STEP_SECONDS / statistics.median(step_seconds(records, system))


def failures_per_hour(gpus: int) -> float:
    return 60 * ASSUMED.failures_per_minute(gpus // GPUS_PER_NODE)


def calculate_goodput(records: Sequence[Record], system: System, failures_per_hour: float) -> float:
    """Return the goodput at a failure rate. A system that rolls back saves more often if that pays off."""
    rate = failures_per_hour / 3600
    loss = sum(share * statistics.mean(losses(records, system.name, name)) for name, share in FAILURE_SHARES.items())
    save = statistics.mean(losses(records, system.name, SAVE.name))
    interval = 60 * ASSUMED.checkpoints
    if system.rolls_back and rate:
        interval = min(interval, math.sqrt(2 * save / rate))  # Young's formula
        loss += interval / 2
    return throughput(records, system.name) / (1 + save / interval + rate * loss)


def mixed_goodputs(records: Sequence[Record], run: Record) -> tuple[float, float]:
    """Return the goodput of the mixed run, and the goodput that the other runs predict for its events."""
    others = [record for record in records if record is not run]
    mixed, system = run["mixed"], run["system"]
    ideal_seconds = mixed["samples"] / scale.SAMPLES_PER_STEP * scale.STEP_SECONDS
    lost = sum(statistics.mean(losses(others, system, event)) for event in mixed["events"])
    return ideal_seconds / mixed["seconds"], ideal_seconds / (ideal_seconds / throughput(others, system) + lost)


def format_losses(values: Sequence[float]) -> str:
    """Format the median, and the range if it is visible after rounding."""
    if not values:
        return ""
    low, median, high = (f"{value:z.0f}" for value in (min(values), statistics.median(values), max(values)))
    return f"{median} s" if low == high else f"{median} s ({low} to {high})"


def format_table(rows: Sequence[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *body])


def measured_table(records: Sequence[Record]) -> str:
    rows = [["", "Step", *COLUMNS]]
    for system in (*COMPARED_SYSTEMS, TWO_NODE_GROUPS, DEFAULT_NODE_TIMEOUT):
        if not (seconds := step_seconds(records, system.name)):
            continue
        low, median, high = statistics.quantiles(seconds)
        cells = (format_losses(losses(records, system.name, event)) for event in COLUMNS)
        rows.append([system.name, f"{median:.2f} s ({low:.2f} to {high:.2f})", *cells])
    return format_table(rows)


def calculated_table(records: Sequence[Record]) -> str:
    rates = {"No failures": 0.0, **{f"Failure rate of {gpus:,} GPUs": failures_per_hour(gpus) for gpus in MARKED_GPUS}}
    rates[f"{MAX_FAILURES_PER_HOUR} failures per hour"] = MAX_FAILURES_PER_HOUR
    rows = [["Goodput (calculated)", *rates]]
    for system in COMPARED_SYSTEMS:
        rows.append([system.name, *(f"{calculate_goodput(records, system, rate):.1%}" for rate in rates.values())])
    return format_table(rows)


def format_report(records: Sequence[Record]) -> str:
    """Return the section of the results page."""
    runs = len(losses(records, COMPARED_SYSTEMS[0].name, KILL.name))
    spread = "one run each" if runs == 1 else f"median and range of {runs} runs, or one run with Slurm's default"
    (mixed_run,) = (record for record in records if "mixed" in record)
    mixed = mixed_run["mixed"]
    measured, predicted = mixed_goodputs(records, mixed_run)
    shares = ", ".join(f"{share:.0%} {name.lower()}" for name, share in FAILURE_SHARES.items())
    text = f"""\
Step time without failures (median and quartiles), and training time lost per event ({spread}):

{measured_table(records)}

**Time lost** is the time from the last step before an event until all ranks train again, less the time that the samples
of that period need without failures. It includes repeated steps, missing groups and heals. HSDP also loses the steps
since its latest checkpoint, which only the following table and the plot include.

**The kit loses more than stock torchft after a hang.** A late group drops out only after about as long as its heal
would take. It then gets time to return before it is restarted, so that a longer stall needs no restart. A group of two
nodes is late in the same way when its second node loses power, because its first node still sends heartbeats. The
baselines were not measured with such groups.

{calculated_table(records)}

**Goodput** is the rate of new samples, relative to steps without any overhead. It is calculated from the mean losses
above, for these failures: {shares}. All systems save every {ASSUMED.checkpoints:.0f} minutes, and HSDP more often if
that pays off. Only the failure rate varies. A real run on more GPUs has more groups and takes minutes to start one, so
the [break-even size](../../docs/getting-started/when-to-use.md#break-even-size) is larger than these figures suggest,
and HSDP can win at sizes where it loses here.
As a check, a mixed run with the elastic batch had {len(mixed["events"])} events at random times in
{mixed["seconds"] / 60:.1f} minutes. Its goodput was {measured:.1%}, against a calculated {predicted:.1%}.

### Scale model

{scale.GROUPS} groups of {scale.RANKS_PER_GROUP} ranks train a tiny Llama at the default batch size, one system at a
time, with spare nodes. Sleeps in each layer add up to {scale.STEP_SECONDS:.0f} s per step, and communication overlaps
with them as on a GPU. Links are throttled to {scale.LINK_BYTES_PER_SECOND / 1e6:.0f} MB/s and the state is padded, so
that the durations are those calculated for the 8B job: {scale.EXCHANGE_SECONDS} s for the gradient exchange, and
{scale.HEAL_SECONDS:.0f} s for a heal into one node. A checkpoint load is delayed by as much, and a save by
{scale.SAVE_SECONDS:.0f} s. Hooks in torch count the samples. Each event hits a random phase of a step, and the last
node of any group but the first. `SlurmdTimeout` is 30 s.

The model builds in seconds, which favors HSDP, because all of its ranks wait for a restart. Host time is exaggerated
for all systems, because eight ranks share two cores.

The kit runs as in the README, with the timeouts of its 8B config. Each run starts with the hang, because the kit waits
up to twice as long for a late group in the hour after a heal or a stall.

The baselines run torchtitan 0.2.2's own trainers under a `torchrun` that restarts ranks by forking, as the kit does. A
loop resubmits a missing group or skips Slurm's requeue delay. Their timeouts barely outlast the stall and a heal:
{scaled_systems.COLLECTIVE_TIMEOUT_SECONDS} s for collectives within a job, and
{scaled_systems.ALL_REDUCE_TIMEOUT_SECONDS} s between groups. A longer stall would restart them. Stock torchft also gets
the kit's heartbeat timeout, and a join timeout of {scaled_systems.JOIN_TIMEOUT_MS / 1000:g} s. With 2 s or 10 s,
a killed rank made its groups heal in turns without end. Samples that it repeats after a restart count as new."""
    return "\n\n".join(part if part.startswith("|") else textwrap.fill(part, 120) for part in text.split("\n\n"))


def draw_curves(records: Sequence[Record], path: Path) -> None:
    """Plot each system's calculated goodput against the failure rate, on an axis that starts at zero."""
    figure = Figure(figsize=(10, 4), layout="constrained", facecolor="white")
    axes = figure.subplots()
    linear_until = 1e-3
    rates = [0.0, *np.geomspace(linear_until, MAX_FAILURES_PER_HOUR, 60)]
    for system, style in zip(COMPARED_SYSTEMS, ("-", "--", "-.", ":"), strict=True):
        axes.plot(rates, [100 * calculate_goodput(records, system, rate) for rate in rates], style, label=system.name)
    for gpus in MARKED_GPUS:
        axes.axvline(failures_per_hour(gpus), color="gray", linewidth=0.6)
        axes.text(failures_per_hour(gpus), 1.01, f"{gpus:,} GPUs", ha="center", transform=axes.get_xaxis_transform())

    axes.set_xscale("symlog", linthresh=linear_until, linscale=0.4)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set(xlabel="failures per hour", ylabel="goodput in % (calculated)", xlim=(0, MAX_FAILURES_PER_HOUR))
    axes.set_ylim(top=100)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower left", framealpha=1)
    figure.savefig(path, metadata={"Date": None})
