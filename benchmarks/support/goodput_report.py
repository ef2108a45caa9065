"""Turn the runs of ``goodput.py`` into a section of the results page."""

from __future__ import annotations

import statistics
import textwrap
from collections import defaultdict
from collections.abc import Sequence

from benchmarks.support import scale, scaled_systems
from benchmarks.support.scaled_run import (
    HANG,
    KILL,
    KILL_OVER_TCP,
    LOGIN_NODE_LOSS,
    LONG_ABSENCE,
    NODE_DOWN,
    POWER_LOSS,
    SAVE,
    STALL,
    Event,
    Record,
)
from benchmarks.support.scaled_systems import COMPARED_SYSTEMS, TWO_NODE_GROUPS
from launcher.jobs.lost_time import Assumptions

ASSUMED = Assumptions()
#: The cost model's shares of the failures. Broken nodes are divided evenly between the two kinds.
FAILURE_SHARES = {
    HANG.name: ASSUMED.hangs,
    KILL.name: 1 - ASSUMED.hangs - ASSUMED.broken,
    NODE_DOWN.name: ASSUMED.broken / 2,
    POWER_LOSS.name: ASSUMED.broken / 2,
}
COLUMNS = KILL, HANG, NODE_DOWN, POWER_LOSS, STALL, SAVE, LONG_ABSENCE, LOGIN_NODE_LOSS, KILL_OVER_TCP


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


def measured_events(records: Sequence[Record]) -> list[Event]:
    names = {name for record in records for name in record["lost_seconds"]}
    return [event for event in COLUMNS if event.name in names]


def measured_table(records: Sequence[Record]) -> str:
    events = measured_events(records)
    rows = [["", *(event.name for event in events)]]
    for system in (*COMPARED_SYSTEMS, TWO_NODE_GROUPS):
        cells = [format_losses(losses(records, system.name, event.name)) for event in events]
        if any(cells):
            rows.append([system.name, *cells])
    return format_table(rows)


def format_tcp_steps(records: Sequence[Record]) -> str:
    tcp_records = [record for record in records if KILL_OVER_TCP.name in record["lost_seconds"]]
    return "; ".join(f"{record['system']}: {statistics.median(record['step_seconds']):.1f} s" for record in tcp_records)


def describe_commits(records: Sequence[Record]) -> str:
    """Return a sentence that lists each system's commits, if ``--resume`` has combined runs from several."""
    if len({record["commit"] for record in records}) < 2:
        return ""
    systems_by_commits = defaultdict[str, list[str]](list)
    for system in dict.fromkeys(record["system"] for record in records):
        commits = dict.fromkeys(f"`{record['commit']}`" for record in records if record["system"] == system)
        systems_by_commits[", ".join(commits)].append(system)
    sources = " and ".join(f"{commits} ({'; '.join(systems)})" for commits, systems in systems_by_commits.items())
    return f"The runs come from several commits: {sources}."


def describe_events(records: Sequence[Record]) -> str:
    """Return a paragraph for each measured event that needs an explanation."""
    paragraphs = {
        KILL: """**A group restarts in seconds here, and in minutes on a real cluster.** While it is missing, the fixed
batch loses a third of its throughput, the other systems with replica groups lose a quarter, and HSDP waits.""",
        HANG: """**The hang is a best case.** With NCCL overlap, a GPU that hangs after its first gradients cannot drop
out, so the other groups wait for their all-reduce timeout. A stall can make a group drop out and heal, and then costs
the kit more than waiting would. A group of two nodes also counts as hung when its second node loses power, because
its first node still sends heartbeats. At the very end of a step, such a group cannot drop out either, and the others
wait until the guardian restarts it.""",
        LONG_ABSENCE: f"""**{LONG_ABSENCE.name}** represents a realistic restart (one run). No spare node is available
until the lost node returns.""",
        LOGIN_NODE_LOSS: """**The login node** loses power, and each system's processes on it are restarted as soon as
it is back (one run). torchft needs its lighthouse in every step, and retries it once per second. The kit needs one only
when a step fails or a group joins. Neither happens during this outage, so no group waits for the takeover.
The kit's figure includes switching to the new lighthouse and back.""",
        KILL_OVER_TCP: f"""**With TCP only** (one run), the gradient exchange takes {scale.TCP_EXCHANGE_SECONDS:.0f} s
and every heal {scale.HEAL_SECONDS:.0f} s, as over IP at 7 GB/s. torchft's timeouts cover both, and no system reconnects
NCCL. Steps without failures are slower too ({format_tcp_steps(records)}).""",
    }
    return "\n\n".join(paragraphs[event] for event in measured_events(records) if event in paragraphs)


def format_report(records: Sequence[Record]) -> str:
    """Return the section of the results page."""
    runs = len(losses(records, COMPARED_SYSTEMS[0].name, KILL.name))
    spread = "from one run each" if runs == 1 else f"as the median and range of {runs} runs unless stated below"
    text = f"""\
The table shows the training time lost per event, {spread}:

{measured_table(records)}

**Time lost** is the time from the last step before an event until all ranks train again, less the time that the samples
of that period need without failures. It includes repeated steps, missing groups and heals. HSDP also loses the steps
since its latest checkpoint, which the table omits. {describe_commits(records)}

{describe_events(records)}

### Scale model

{scale.GROUPS} groups of {scale.RANKS_PER_GROUP} ranks train a tiny Llama at the default batch size, one system at a
time, with spare nodes. Sleeps in each layer add up to {scale.STEP_SECONDS:.0f} s per step, and communication overlaps
with them as on a GPU. Hooks in torch count the samples. Each event hits a random phase of a step, and the last node of
any group but the first. `SlurmdTimeout` is 30 s. Host time is exaggerated for all systems, because eight ranks share
two cores, so this benchmark is too coarse to compare their step times on InfiniBand.

Links are throttled to {scale.LINK_BYTES_PER_SECOND / 1e6:.0f} MB/s, so that the gradient exchange takes the
{scale.EXCHANGE_SECONDS} s calculated for the 8B job on InfiniBand. Small packets, such as heartbeats, bypass the
throttle. The kit and `PGTransport` heal at the link's speed. Stock
torchft heals over IP, so its state is padded until a heal takes {scale.HEAL_SECONDS:.0f} s. A checkpoint load is
delayed by as much, and a save by {scale.SAVE_SECONDS:.0f} s. Every system sleeps for an assumed
{scale.RECONNECT_SECONDS:.0f} s whenever it would reconnect NCCL. torchft hides part of that behind its forward pass.

The kit runs as in the README, with the timeouts of its 8B config. The hang is the first event of its run, because the
kit waits longer for a late group in the hour after a stall.

The baselines run torchtitan 0.2.2's own trainers under a `torchrun` that restarts ranks by forking, as the kit does. A
loop resubmits a missing group or skips Slurm's requeue delay. Their timeouts barely outlast the stall and a heal:
{scaled_systems.COLLECTIVE_TIMEOUT_SECONDS} s for collectives within a job and with `PGTransport`, and
{scaled_systems.ALL_REDUCE_TIMEOUT_SECONDS} s between the groups of stock torchft.
A longer stall would restart the baselines. torchft also gets the kit's heartbeat timeout, a quorum
timeout that outlasts a lighthouse outage, and a join timeout of one step more than its timeout between groups. With
a join timeout of 2 s or 10 s, stock torchft livelocked: each heal left another group behind. Samples that it repeats
after a restart count as new.

On InfiniBand, the torchft baselines do not log their training loss, which is in their favor.
torchtitan sums it over the groups on a schedule that also counts failed steps. If only some groups fail a step, as
after a lighthouse restart, every later sum times out."""
    return "\n\n".join(part if part.startswith("|") else textwrap.fill(part, 120) for part in text.split("\n\n"))
