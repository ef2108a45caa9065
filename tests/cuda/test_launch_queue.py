"""A transfer to a lost peer must not fill a stream's launch queue, because a blocked launch also blocks the abort."""

import subprocess
from collections import Counter, defaultdict

import pytest

from launcher.node.launch_spec import GPU_ENV_DEFAULTS, NO_WATCHDOG_ENV
from tests.cuda.libraries import SOURCES

#: A GPU queues about this many operations.
QUEUE_LENGTH = 1000
KERNEL, COPY, COLLECTIVE, TRANSFER = "KMCT"
RECORD_EVENT, WAIT_EVENT = "RW"
SYNC_EVENT, SYNC_STREAM, SYNC_DEVICE = "esd"


def backlogs(trace):
    """Return, for each transfer, the most operations that one stream holds if that transfer never completes."""
    stream_needs, event_needs = defaultdict(int), defaultdict(int)  # The latest transfer that each one waits for.
    launch_order = transfers = 0
    queued, result = [], []
    for kind, stream, event in map(str.split, trace.splitlines()):
        if kind in (COLLECTIVE, TRANSFER):  # With NCCL_LAUNCH_ORDER_IMPLICIT, these start in order.
            launch_order = stream_needs[stream] = max(stream_needs[stream], launch_order)
        if kind == TRANSFER:
            transfers += 1
            stream_needs[stream] = transfers
        elif kind == RECORD_EVENT:
            event_needs[event] = stream_needs[stream]
        elif kind == WAIT_EVENT:
            stream_needs[stream] = max(stream_needs[stream], event_needs[event])
        elif kind in (SYNC_EVENT, SYNC_STREAM, SYNC_DEVICE):
            awaited = {SYNC_EVENT: event_needs[event], SYNC_STREAM: stream_needs[stream], SYNC_DEVICE: transfers}[kind]
            for transfer in range(len(result) + 1, awaited + 1):
                result.append(max(Counter(each for each, need in queued if need >= transfer).values(), default=0))
            queued = [(each, need) for each, need in queued if need > len(result)]
        if kind in (KERNEL, COPY, COLLECTIVE, TRANSFER) and stream_needs[stream] > len(result):
            queued.append((stream, stream_needs[stream]))
    return result


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("ranks", "flags"), [(8, []), (32, ["--model.flavor=70B", "--activation_checkpoint.mode=full"])], ids=["8B", "70B"]
)
def test_operations_behind_a_transfer_fill_at_most_half_of_the_launch_queue(lone_shell, tmp_path, ranks, flags):
    library, trace = tmp_path / "trace.so", tmp_path / "trace"
    subprocess.run(["gcc", "-O1", "-shared", "-fPIC", "-o", library, SOURCES / "trace.c"], check=True, timeout=120)
    variables = {
        "LD_PRELOAD": f"{library}:{lone_shell.env['LD_PRELOAD']}",
        "STREAM_TRACE": str(trace),
        "TRACED_RANKS": str(ranks),
        "NUM_REPLICA_GROUPS": "2",
        "LOCAL_RANK": "0",
        "TFT_DEVICE": "cuda",
    }
    flags = ["--job.config_file=configs/llama3.1-8b.toml", "--fault_tolerance.enable", *flags]
    rank = lone_shell.with_env(variables | GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV)
    rank.sh("python", "-m", "tests.cuda.traced_step", *flags, timeout=800)

    counts = backlogs(trace.read_text())
    print(f"longest backlog of {len(counts)} transfers: {max(counts)}")
    assert 0 < max(counts) <= QUEUE_LENGTH / 2
