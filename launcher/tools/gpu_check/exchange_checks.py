"""Stress NCCL between replica groups, which cannot be tested without GPUs.

The groups exchange gradients of real size over the network alongside FSDP traffic. The exchange is then aborted
repeatedly, as happens when a group is lost.
"""

from __future__ import annotations

import math
import re
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from launcher.common.errors import LAUNCHER
from launcher.node.launch_spec import NO_WATCHDOG_ENV
from launcher.node.transport_choice import ORDERED_LAUNCH_ENV, record_gpu_check
from launcher.run.directory import Outputs
from launcher.tools.gpu_check.check_context import EXCHANGE_TIMEOUT_SECONDS, CheckContext, Problem
from launcher.tools.gpu_check.rank_pool import RankError, call_in_ranks
from launcher.tools.gpu_check.workloads.workload_types import ExchangeMethod, StressPlan, StressResult

#: Maximum numbers of exchanges and of aborts in each stress test.
EXCHANGES = 20_000
ABORTS = 50
SMALL_EXCHANGES = 200
SMALL_ABORTS = 3
#: Maximum duration of the exchanges, and then of the aborts.
PHASE_SECONDS = 20.0
#: Timeout for one stress test: its start, both phases, and an exchange that times out.
STRESS_TIMEOUT_SECONDS = 35.0 + 2 * PHASE_SECONDS + EXCHANGE_TIMEOUT_SECONDS
#: Makes NCCL log which network it uses.
NETWORK_LOG_ENV = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET"}
#: With torchft's process group, NCCL can repeat one warning for tens of megabytes.
NO_WARNINGS_ENV = {"NCCL_DEBUG": "VERSION"}


def check_exchange(context: CheckContext) -> Iterator[str]:
    """Stress the built-in trainer's exchange, and record whether overlap passed."""
    outputs = Outputs(context.request.outputs)
    is_recorded = not context.request.is_small
    if is_recorded:
        record_gpu_check(outputs, overlap_passed=False)  # A check that hangs or is interrupted must veto overlap.

    phase = "after"
    try:
        with tempfile.TemporaryDirectory() as logs:
            log_env = {**NETWORK_LOG_ENV, "NCCL_DEBUG_FILE": f"{logs}/%p"}
            try:
                result = stress(context, "after_backward", {**NO_WATCHDOG_ENV, **log_env})
            finally:
                networks = _read_nccl_logs(Path(logs))
        yield f"- after the backward pass: {_describe(result)}"
        if networks:
            yield f"- NCCL used the network {networks} between the groups"

        phase = "during"
        result = stress(context, "during_backward", {**NO_WATCHDOG_ENV, **ORDERED_LAUNCH_ENV})
        yield f"- during the backward pass: {_describe(result)}"
    except RankError as error:
        yield Problem(f"- {phase} the backward pass: **FAILED**: {error.summary}")
        if phase == "after" and context.machine.ranks > 1:
            yield (
                "- this check connects different network adapters of one node, which a rail-only fabric cannot do; "
                f"`{LAUNCHER} doctor --deep` tests the connections between two nodes"
            )
        if is_recorded:
            yield "- later runs start with NCCL without overlap, until this check passes"
        raise

    if is_recorded:
        record_gpu_check(outputs, overlap_passed=True)
        yield "- later runs may send gradients during the backward pass"
    else:
        yield "- this was a reduced check, so later runs do not use its result"


def check_averages(context: CheckContext) -> Iterator[str]:
    """Stress one all-reduce per tensor, as in LocalSGD, DiLoCo and torchft scripts.

    Only the launcher's process group has to pass. `launcher.train.exchange.nccl` explains how it differs from
    torchft's.
    """
    result = stress(context, "allreduce", {**NO_WATCHDOG_ENV, **ORDERED_LAUNCH_ENV})
    yield f"- the kit's process group: {_describe(result)}"
    if context.request.device == "cuda":
        try:
            result = stress(context, "torchft_allreduce", NO_WARNINGS_ENV)
            yield f"- torchft's process group: {_describe(result)}"
        except RankError as error:
            yield f"- torchft's process group, which runs do not use: {error.summary}"


def stress(context: CheckContext, method: ExchangeMethod, env: Mapping[str, str]) -> StressResult:
    """Run one stress test, and return the first rank's result or raise RankError."""
    request = context.request
    is_on_gpu = request.device == "cuda"
    aborts = SMALL_ABORTS if request.is_small else ABORTS
    plan = StressPlan(
        method=method,
        device=request.device,
        exchanges=SMALL_EXCHANGES if request.is_small else EXCHANGES,
        aborts=aborts if is_on_gpu else 0,
        phase_seconds=math.inf if request.is_small else PHASE_SECONDS,
        timeout_seconds=EXCHANGE_TIMEOUT_SECONDS * request.patience,
        is_small=request.is_small,
    )
    ranks = context.machine.ranks if is_on_gpu else 2
    first_group, _ = call_in_ranks(
        context, partial(_stress_rank, plan), ranks=ranks, seconds=STRESS_TIMEOUT_SECONDS, env=env, is_one_job=True
    )
    return first_group[0]


def _stress_rank(plan: StressPlan) -> StressResult:
    from launcher.tools.gpu_check.workloads.exchange_stress import stress_exchange

    return stress_exchange(plan)


def _describe(result: StressResult) -> str:
    text = (
        f"{result.exchanges:,} exchanges with messages of up to {result.largest_message_bytes / 2**20:.3g} MiB in "
        f"{result.seconds:.0f} s. None hung; all sums were correct"
    )
    if result.aborts:
        text += (
            f". After {result.aborts} aborts, the groups reconnected within {result.longest_reconnect_seconds:.1f} s"
        )
    return text


def _read_nccl_logs(folder: Path) -> str:
    """Print the warnings in NCCL's log files, and return the names of the networks that they mention."""
    text = "".join(path.read_text(errors="replace") for path in sorted(folder.iterdir()))
    for warning in dict.fromkeys(re.findall(r"NCCL WARN .*", text)):
        print(warning, flush=True)
    return ", ".join(sorted(set(re.findall(r"Using network (.+)", text))))
