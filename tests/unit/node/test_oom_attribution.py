"""An OOM kill in another job on the node is not blamed for a killed rank."""

import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.protocol.exit_causes import Cause
from launcher.node import exit_diagnosis, ranks


@pytest.mark.parametrize(
    ("membership", "file", "expected"),
    [
        ("0::/job", "job/memory.events", 2),
        ("5:cpu,cpuacct:/\n4:memory:/job\n0::/", "memory/job/memory.oom_control", 2),
        ("0::/job", "other/memory.events", None),
    ],
)
def test_oom_kill_count_is_read_from_cgroup_v1_and_v2(
    tmp_path: Path, membership: str, file: str, expected: int | None
) -> None:
    for name, text in {"proc/self/cgroup": membership, f"sys/fs/cgroup/{file}": "oom 5\noom_kill 2\n"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert exit_diagnosis.cgroup_oom_kill_count(tmp_path) == expected


@pytest.mark.parametrize(
    ("before", "after", "cause"), [(0, 0, Cause.CRASH), (0, 1, Cause.OUT_OF_MEMORY), (None, None, Cause.OUT_OF_MEMORY)]
)
def test_cgroup_oom_count_takes_precedence_over_node_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: int | None, after: int | None, cause: Cause
) -> None:
    monkeypatch.setattr(ranks, "oom_kill_count", lambda: 4)
    monkeypatch.setattr(ranks, "cgroup_oom_kill_count", lambda: after)
    node = SimpleNamespace(
        _initial_oom_kills=3,
        _initial_cgroup_oom_kills=before,
        _log_path=lambda local: tmp_path / "0.log",
        _processes=[SimpleNamespace(pid=7)],
        _spec=SimpleNamespace(node_label=""),
    )
    assert ranks.Ranks._failure(node, 0, -signal.SIGKILL).ending.cause is cause
