"""Build the tables and the plot for ``goodput.py``."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

from benchmarks.goodput_account import Commit, Failure, Losses, ideal, losses, total_losses

NAMES = {
    "kit": "this kit",
    "kit_titan": "this kit, `--trainer torchtitan`",
    "titan": "torchtitan with torchft",
    "classic": "checkpoint and restart",
}
SCHEDULES = {
    "kill": "one process killed",
    "kills": "four processes killed",
    "node": "node marked down",
    "outage": "lighthouse down for 10 s",
}
#: Without a step in the last seconds of its window, a training has not come back.
BACK_SECONDS = 10.0
NOT_BACK = "no recovery within the window"
COLOURS = {"kit": "#1b6e3c", "kit_titan": "#7fb08f", "titan": "#3b6fb6", "classic": "#c2802f"}


def add(data: dict[str, Any], rows: Sequence[dict[str, Any]]) -> None:
    """Put what was measured now in the place of what was there of the same systems."""
    for row in rows:
        if row["kind"] == "probe":
            data |= {k: row[k] for k in ("groups", "pace", "checkpoint_s", "step_s", "starts")}

    runs = [row for row in rows if row["kind"] == "run"]
    for system in NAMES:
        of_system = [run for run in runs if run["system"] == system]
        if free := [run["useful_group_steps"] / run["window"] for run in of_system if run["schedule"] == "none"]:
            data["full_speed"][system] = free
        for name in SCHEDULES:
            if found := [run for run in of_system if run["schedule"] == name]:
                _add_schedule(data, system, name, found)


def _add_schedule(data: dict[str, Any], system: str, name: str, runs: Sequence[dict[str, Any]]) -> None:
    """What one system has reached with one schedule, as a share of its full speed; of this kit, also where the time
    went."""
    window, groups, start = runs[0]["window"], data["groups"], statistics.median(data["starts"])
    if data["schedules"].get(name, {}).get("window") != window:
        data["schedules"][name] = {"window": window, "systems": {}}
    part = data["schedules"][name]
    full = window * statistics.fmean(data["full_speed"].get(system, data["full_speed"]["kit"]))
    shares = {str(run["seed"]): run["useful_group_steps"] / full for run in runs}
    anew = 0 if system == "classic" else sum(_begun_anew(run) for run in runs)
    not_back = sum(max((commit[0] for commit in run["commits"]), default=0) < window - BACK_SECONDS for run in runs)
    part["systems"][system] = {
        "mean": statistics.fmean(shares.values()),
        "seeds": shares,
        "begun_anew": anew,
        "not_back": not_back,
    }
    if system == "classic":
        part["interval"] = runs[0]["interval"]
    if system != "kit":
        return

    ideals = [
        1.0 if name == "outage" else ideal([Failure(*each) for each in run["failures"]], window, groups, start)
        for run in runs
    ]
    where = [losses([Commit(*each) for each in run["commits"]], window, groups, groups * window / full) for run in runs]
    part |= {
        "failures": {str(run["seed"]): len(run["failures"]) for run in runs},
        "ideal": statistics.fmean(ideals),
        "kit_of_ideal": statistics.fmean(share / best for share, best in zip(shares.values(), ideals, strict=True)),
        "kit_losses": {
            field.name: statistics.fmean(getattr(each, field.name) for each in where) for field in fields(Losses)
        },
    }


def _begun_anew(row: dict[str, Any]) -> int:
    return total_losses([Commit(*each) for each in row["commits"]])


def page(data: dict[str, Any]) -> str:
    """The results as Markdown."""
    sections = [
        _what_is_shown(data),
        _table(data),
        _explanations(data),
        "Time breakdown for this kit, as a percentage of the window:",
        _table_of_losses(data),
    ]
    return "\n\n".join(sections) + "\n"


def _what_is_shown(data: dict[str, Any]) -> str:
    return (
        f"Goodput relative to a failure-free run ({data['groups']} replica groups with two ranks each, tiny model, "
        f"each step padded to {data['pace']:g} s with a sleep). Cells show the mean over the seeds, with the range if "
        "it is visible after rounding. A dash means not measured."
    )


def _table(data: dict[str, Any]) -> str:
    """The shares of all systems and of the ideal: a column for every schedule."""
    parts = data["schedules"].values()
    head = ["", *(SCHEDULES[name] for name in data["schedules"])]
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]

    for system, words in NAMES.items():
        cells = [_cell(part["systems"].get(system)) for part in parts]
        if any(cell != "-" for cell in cells):
            lines.append(f"| {words} | {' | '.join(cells)} |")

    ideals = [f"{100 * part['ideal']:.1f} %" for part in parts]
    ratios = [f"{100 * part['kit_of_ideal']:.1f} %" for part in parts]
    windows = [f"{part['window']:g}" for part in parts]
    counts = [", ".join(map(str, part["failures"].values())) for part in parts]
    lines += [
        f"| window (s) | {' | '.join(windows)} |",
        f"| ideal | {' | '.join(ideals)} |",
        f"| this kit, relative to the ideal | {' | '.join(ratios)} |",
        f"| failures per seed | {' | '.join(counts)} |",
    ]
    return "\n".join(lines)


def _cell(found: dict[str, Any] | None) -> str:
    if found is None:
        return "-"
    shares = [100 * share for share in found["seeds"].values()]
    times = found.get("not_back", 0)
    if times == len(shares):
        return NOT_BACK
    low, high = f"{min(shares):.0f}", f"{max(shares):.0f}"
    seeds = f"{len(shares)} seeds" if len(shares) > 1 else "1 seed"
    spread = f"{low} to {high}, " if low != high else ""
    failed = f"; {NOT_BACK} in {times} of {len(shares)} runs" if times else ""
    return f"{100 * found['mean']:.1f} % ({spread}{seeds}){failed}"


def _explanations(data: dict[str, Any]) -> str:
    """How the ideal, the classic job and torchtitan's trainer are to be read."""
    intervals = ", ".join(
        f"{part['interval']} ({SCHEDULES[name]})"
        for name, part in data["schedules"].items()
        if "classic" in part["systems"]
    )
    untuned = (
        "- **The baselines are untuned.** torchtitan with torchft uses a 5 s heartbeat timeout, while this kit uses "
        "1.5 s, and the checkpoint-and-restart job waits for Slurm's requeue delay. The lost node is marked `DOWN` "
        "with `scontrol`, so Slurm detects the failure immediately."
    )
    ideal_note = (
        "- The ideal assumes that survivors never pause and that a lost group is down only for its startup time "
        f"({statistics.median(data['starts']):.1f} s, the median of {len(data['starts'])} starts with no other group "
        "running). It is a reference rather than an upper bound, because this kit restarts a killed process without "
        "importing torch again."
    )
    titan_note = (
        "- torchtitan with torchft is set up as in [Recovery](#recovery). Its goodput is relative to its own "
        f"failure-free speed of {_steps(data, 'titan')} group steps per minute (this kit: {_steps(data, 'kit')}). It "
        "saves no checkpoints. When all groups were lost at once and training restarted from scratch, the steps "
        f"already committed still count ({_anew(data, 'titan')} times; this kit: {_anew(data, 'kit')})."
    )
    classic_note = (
        f"- The checkpoint-and-restart job uses the Young/Daly checkpoint interval, in steps: {intervals}. It is based "
        f"on a measured {data['checkpoint_s']:.2f} s per checkpoint and {data['step_s']:.2f} s per step. The job "
        "restarts in its allocation one second after a failure, and Slurm requeues it after a lost node. All nodes "
        "share one machine, so its processes take longer to start together than on a cluster."
    )
    return "\n".join([untuned, ideal_note, titan_note, classic_note])


def _steps(data: dict[str, Any], system: str) -> int:
    """Group steps of a minute without failures."""
    return round(60 * statistics.fmean(data["full_speed"][system]))


def _anew(data: dict[str, Any], system: str) -> int:
    """How often all replica groups were lost at once."""
    return sum(part["systems"].get(system, {}).get("begun_anew", 0) for part in data["schedules"].values())


def _table_of_losses(data: dict[str, Any]) -> str:
    """Where the time of each schedule went."""
    names = [f.name.replace("_", " ") for f in fields(Losses)]
    lines = [f"| | {' | '.join(names)} | ideal: fewer groups |", "|---" * (2 + len(names)) + "|"]
    for name, part in data["schedules"].items():
        cells = [f"{100 * value:.1f}" for value in (*part["kit_losses"].values(), 1 - part["ideal"])]
        lines.append(f"| {SCHEDULES[name]} | {' | '.join(cells)} |")
    return "\n".join(lines)


def picture(data: dict[str, Any], path: Path) -> None:
    """Bars: a group for every schedule, a dot for each seed, the ideal as a line over it."""
    import matplotlib as mpl

    mpl.use("svg")
    mpl.rcParams["svg.hashsalt"] = "goodput"
    import matplotlib.pyplot as plt

    names = list(data["schedules"])
    figure, axes = plt.subplots(figsize=(8, 3.6))
    width = 0.8 / len(NAMES)

    for number, (system, words) in enumerate(NAMES.items()):
        found = [data["schedules"][name]["systems"].get(system) for name in names]
        is_back = [each is not None and each.get("not_back", 0) < len(each["seeds"]) for each in found]
        places = [index - 0.4 + width * (number + 0.5) for index in range(len(names))]
        means = [
            100 * max(0.0, each["mean"]) if each and back else 0.0 for each, back in zip(found, is_back, strict=True)
        ]
        axes.bar(places, means, width * 0.92, label=words.replace("`", ""), color=COLOURS[system])

        # Seeds differ by how many failures theirs has: each by itself, not their spread.
        for place, each, back in zip(places, found, is_back, strict=True):
            shares = [100 * share for share in each["seeds"].values()] if each and back else []
            if each and not back:
                axes.text(place, 2, NOT_BACK, rotation=90, fontsize=6, ha="center")
            axes.scatter([place] * len(shares), shares, s=9, color="white", edgecolors="black",
                         linewidths=0.7, zorder=3)  # fmt: skip

    for index, name in enumerate(names):
        level = 100 * data["schedules"][name]["ideal"]
        axes.plot([index - 0.42, index + 0.42], [level, level], color="black", linewidth=1.2,
                  linestyle=(0, (3, 2)), label="ideal" if index == 0 else None)  # fmt: skip

    axes.set_xticks(range(len(names)), [SCHEDULES[name] for name in names], fontsize=8)
    axes.set_ylabel("goodput, % of a failure-free run", fontsize=8)
    axes.set_ylim(0, 105)
    axes.tick_params(labelsize=8)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(fontsize=7, frameon=False, ncols=5, loc="upper center", bbox_to_anchor=(0.5, 1.14))

    figure.tight_layout()
    figure.savefig(path, metadata={"Date": None})
    plt.close(figure)
