"""Turn the runs of ``goodput.py`` into a section of the results page."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Sequence

from benchmarks.support import scale, scaled_systems
from benchmarks.support.scaled_run import HANG, KILL, NODE_DOWN, POWER_LOSS, SAVE, STALL, Record
from benchmarks.support.scaled_systems import COMPARED_SYSTEMS, DEFAULT_NODE_TIMEOUT, TWO_NODE_GROUPS
from launcher.jobs.lost_time import Assumptions

ASSUMED = Assumptions()
#: The cost model's shares of the failures. Broken nodes are divided evenly between the two kinds.
FAILURE_SHARES = {
    HANG.name: ASSUMED.hangs,
    KILL.name: 1 - ASSUMED.hangs - ASSUMED.broken,
    NODE_DOWN.name: ASSUMED.broken / 2,
    POWER_LOSS.name: ASSUMED.broken / 2,
}
COLUMNS = KILL.name, HANG.name, NODE_DOWN.name, POWER_LOSS.name, STALL.name, SAVE.name


def step_seconds(records: Sequence[Record], system: str) -> list[float]:
    return [seconds for record in records if record["system"] == system for seconds in record["step_seconds"]]


def losses(records: Sequence[Record], system: str, event: str) -> list[float]:
    own = (record["lost_seconds"] for record in records if record["system"] == system)
    return [lost[event] for lost in own if event in lost]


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


def format_report(records: Sequence[Record]) -> str:
    """Return the section of the results page."""
    runs = len(losses(records, COMPARED_SYSTEMS[0].name, KILL.name))
    spread = "one run each" if runs == 1 else f"median and range of {runs} runs, or one run with Slurm's default"
    text = f"""\
Step time without failures (median and quartiles), and training time lost per event ({spread}):

{measured_table(records)}

**Time lost** is the time from the last step before an event until all ranks train again, less the time that the samples
of that period need without failures. It includes repeated steps, missing groups and heals. HSDP also loses the steps
since its latest checkpoint, which the table omits.

**These losses assume that a group restarts in seconds.** On a real cluster, the missing group
[costs more](../../docs/getting-started/when-to-use.md), most of all with the fixed batch. No system is charged for
reconnecting NCCL. The hang is a best case: with NCCL overlap, a GPU that hangs after its first gradients cannot drop
out. A stall makes a group drop out and heal, so it costs the kit a repeated step. A group of two nodes is late in the
same way when its second node loses power, because its first node still sends heartbeats.

### Scale model

{scale.GROUPS} groups of {scale.RANKS_PER_GROUP} ranks train a tiny Llama at the default batch size, one system at a
time, with spare nodes. Sleeps in each layer add up to {scale.STEP_SECONDS:.0f} s per step, and communication overlaps
with them as on a GPU. Links are throttled to {scale.LINK_BYTES_PER_SECOND / 1e6:.0f} MB/s,
so that the gradient exchange
takes the {scale.EXCHANGE_SECONDS} s calculated for the 8B job on InfiniBand. The kit and `PGTransport` heal at that
speed. Stock torchft heals over IP, so its state is padded until a heal takes {scale.HEAL_SECONDS:.0f} s.
A checkpoint load is delayed by as much, and a save by
{scale.SAVE_SECONDS:.0f} s. Hooks in torch count the samples. Each event hits a random phase of a step, and the last
node of any group but the first. `SlurmdTimeout` is 30 s.

The model builds in seconds instead of minutes. This favors HSDP and the kit's fixed batch, which lose the most while a
node is missing. Host time is exaggerated
for all systems, because eight ranks share two cores.

The kit runs as in the README, with the timeouts of its 8B config. Each run starts with the hang, because the kit waits
up to twice as long for a late group in the hour after a heal or a stall.

The baselines run torchtitan 0.2.2's own trainers under a `torchrun` that restarts ranks by forking, as the kit does. A
loop resubmits a missing group or skips Slurm's requeue delay. Their timeouts barely outlast the stall and a heal:
{scaled_systems.COLLECTIVE_TIMEOUT_SECONDS} s for collectives within a job and with `PGTransport`, and
{scaled_systems.ALL_REDUCE_TIMEOUT_SECONDS} s between the groups of stock torchft.
A longer stall would restart them.
torchft also gets
the kit's heartbeat timeout, and a join timeout of {scaled_systems.JOIN_TIMEOUT_MS / 1000:g} s. With 2 s or 10 s,
stock torchft livelocked: each heal left another group behind. Samples that it repeats after a restart count as new."""
    return "\n\n".join(part if part.startswith("|") else textwrap.fill(part, 120) for part in text.split("\n\n"))
