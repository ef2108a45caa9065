"""Logs as people have them: packed, in colour, with prefixes of other programs, from other time zones, confused."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import re
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import BlindError
from launcher.common.timestamps import time_in
from launcher.monitor.display.follow import print_status
from launcher.monitor.display.run_metrics import run_to_json
from launcher.monitor.logs import line_prefixes, line_reader
from launcher.monitor.logs.line_prefixes import PrefixStripper
from launcher.monitor.watcher import Watcher
from tests.support.recorded_logs import unpacked

SCENE = unpacked("kill-replica")
LIGHTHOUSE, GROUPS = SCENE / "lighthouse.log", sorted(SCENE.glob("tft-*.out"))
NOW = 1795185106.0  # 2026-11-20 14:31:46


def seen(lighthouse: Path | None, *others: Path) -> dict[str, Any]:
    with Watcher.for_log_files(lighthouse, others) as watcher:
        watcher.poll(final=True)
        return run_to_json(watcher.snapshot(), watcher.update_findings())


def without_findings(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if name != "findings"}


@pytest.fixture(scope="module")
def right() -> dict[str, Any]:
    return seen(LIGHTHOUSE, *GROUPS)


def stamped(line: str, zone: str = "") -> str:
    """The time of a line; of one without a time, any."""
    t = time_in(line[:80]) or NOW
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(t)) + zone


def exact(line: str) -> str:
    """The same to the nanosecond, as containers have it."""
    t = time_in(line[:80]) or NOW
    return f"{stamped(line)}{t % 1:.9f}Z".replace("0.", ".", 1)


PREFIXES: dict[str, Callable[[str], str]] = {
    "journalctl": lambda line: f"Nov 20 15:20:41 login-0 lighthouse[5878]: {line}",
    "journalctl -o short-iso": lambda line: f"{stamped(line, '+0000')} login-0 lighthouse[5878]: {line}",
    "journalctl -o short-full": lambda line: f"Fri {stamped(line).replace('T', ' ')} UTC login-0 app[1]: {line}",
    "kubectl --prefix": lambda line: f"[pod/torchft-7d9f8c6b5-abcde/lighthouse] {line}",
    "kubectl --timestamps": lambda line: f"{exact(line)} {line}",
    "kubectl with both": lambda line: f"[pod/a-0/b] {exact(line)} {line}",
    "container runtime": lambda line: f"{exact(line)} stderr F {line}",
    "docker compose": lambda line: f"trainer-1  | {line}",
    "docker": lambda line: json.dumps({"log": f"{line}\n", "stream": "stderr", "time": exact(line)}),
    "Grafana": lambda line: f"{int((time_in(line[:80]) or NOW) * 1000)}\t{exact(line)}\t{line}",
    "SkyPilot": lambda line: f"\x1b[36m(worker1, rank=1, pid=2345, ip=10.0.0.1)\x1b[0m {line}",
    "mpirun": lambda line: f"[1,1]<stderr>: {line}",
    "colour": lambda line: f"\x1b[31m{line}\x1b[39m",
}


@pytest.mark.parametrize("kind", PREFIXES)
def test_what_others_put_before_a_line_changes_nothing(kind: str, right: dict[str, Any], tmp_path: Path) -> None:
    copies = []
    for path in (LIGHTHOUSE, *GROUPS):
        copies.append(tmp_path / path.name)
        copies[-1].write_text("".join(f"{PREFIXES[kind](line)}\n" for line in path.read_text().splitlines()))
    assert seen(*copies) == right


def test_a_line_without_a_time_gets_that_of_its_container() -> None:
    unwrap = PrefixStripper(NOW)
    assert unwrap(b"2026-05-18T16:04:20.500Z stderr F MemoryError\n") == b"2026-05-18T16:04:20.500Z MemoryError\n"
    assert PrefixStripper(NOW)(b"Nov  2 15:20:41 w app[1]: x\n") == b"2026-11-02T15:20:41 x\n"
    assert PrefixStripper(NOW)(b"Dec 24 15:20:41 w app[1]: x\n") == b"2025-12-24T15:20:41 x\n", "of last year"


@pytest.mark.parametrize(
    "name",
    [
        "(worker1, rank=1, pid=2345, ip=10.0.0.1) ",  # SkyPilot
        "(TrainWorker(rank=3) pid=2345) ",  # Ray
        "train_ddp/1 ",  # torchx
        "gpu-17.cluster: ",  # pdsh, clush
        "[1,1]<stderr>: ",  # mpirun
        "trainer-0 pytorch ",  # stern
        "job/r0.log:",  # grep
    ],
)
def test_an_exception_is_known_behind_the_name_of_its_process(name: str) -> None:
    unwrap = PrefixStripper(NOW)
    log = [b"2026-05-18 16:04:20,500 - INFO - a", b"[2026-05-18 16:04:20,501] b", b"RuntimeError: CUDA error"]
    assert unwrap(b"".join(name.encode() + line + b"\n" for line in log)).splitlines() == log
    later = name.replace("2345", "99").encode()  # the process was started again
    assert unwrap(later + log[2]) == log[2]


def test_a_word_before_a_time_is_not_always_a_name() -> None:
    log = b"TimeoutError: 2026-05-18 16:04:20 is over\n[titan] 2026-05-18 16:04:20,500 - root - INFO - step: 1\n"
    assert PrefixStripper(NOW)(log) == log


def test_a_long_line_in_parts_is_one_line() -> None:
    """A container runtime cuts lines after 16 KB."""
    unwrap, head = PrefixStripper(NOW), b"2026-05-18T16:04:20.500Z stderr "
    first = unwrap(head + b"P 2026-05-18T16:04:20 Quor\n" + head + b"P um! \n")
    assert first == b""
    assert unwrap(head + b"F Quorum\n" + head + b"F next\n").splitlines() == [
        b"2026-05-18T16:04:20.500Z 2026-05-18T16:04:20 Quorum! Quorum",
        b"2026-05-18T16:04:20.500Z next",
    ]


@pytest.mark.parametrize(("packs", "ending"), [(gzip.compress, "gz"), (bz2.compress, "bz2"), (lzma.compress, "xz")])
def test_packed_logs_tell_the_same(
    packs: Callable[[bytes], bytes], ending: str, right: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 12)
    copies = []
    for path in (LIGHTHOUSE, *GROUPS):
        copies.append(tmp_path / f"{path.name}.1.{ending}")
        copies[-1].write_bytes(packs(path.read_bytes()))
    assert seen(*copies) == right


def in_docker(log: str) -> bytes:
    """As Docker keeps it: it cuts long lines, after 16 KB."""
    entries = [
        json.dumps({"log": line[at : at + 500], "stream": "stderr", "time": exact(line)})
        for line in log.splitlines(keepends=True)
        for at in range(0, len(line), 500)
    ]
    return "\n".join([*entries, ""]).encode()


SAVED: dict[str, Callable[[str], bytes]] = {
    "newest line first": lambda log: "\n".join(reversed(log.splitlines())).encode(),
    "that, packed": lambda log: gzip.compress("\n".join(reversed(log.splitlines())).encode()),
    "PowerShell": lambda log: log.replace("\n", "\r\n").encode("utf-16"),
    "Docker": in_docker,
}


@pytest.mark.parametrize("kind", SAVED)
def test_a_saved_log_tells_the_same(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = tmp_path / "lighthouse.log"
    copy.write_bytes(SAVED[kind](LIGHTHOUSE.read_text()))
    expected = seen(LIGHTHOUSE)
    assert seen(copy) == expected
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 14)
    assert seen(copy) == expected


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_a_log_with_its_newest_line_first_is_not_kept_in_memory(
    tmp_path: Path, pack: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 14)
    log = [f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(t))} {'x' * (t % 99)}\n" for t in range(30_000)]
    log[5] = f"{log[5][:-1]}{'y' * 40_000}\n"
    path = tmp_path / "a.log"
    path.write_bytes(pack("".join(reversed(log)).encode()))

    tracemalloc.start()
    number = 0
    for block, _ in line_reader.LineReader(path, is_static=True).read_blocks():
        for line in block.decode().splitlines(keepends=True):
            assert line == log[number]
            number += 1
    assert number == len(log)
    assert tracemalloc.get_traced_memory()[1] < 500_000, f"the file has {path.stat().st_size:,} bytes"
    tracemalloc.stop()


def test_an_hour_that_comes_twice_is_no_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Summer time ends at 3, and the clock goes back to 2."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    line_prefixes._utc_offset.cache_clear()
    try:
        begin = 1792889940.0  # 2026-10-25 02:59, in summer time
        copy = tmp_path / "lighthouse.log"
        with copy.open("w") as file:
            for line in LIGHTHOUSE.read_text().splitlines():
                t = begin + (time_in(line[:80], utc=True) or 0) - (time_in(LIGHTHOUSE.read_text(), utc=True) or 0)
                stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(t))
                file.write(f"{stamp}.{int(t % 1 * 1000):03d}{line[23:]}\n")
        [found], [right] = seen(copy)["incidents"], seen(LIGHTHOUSE)["incidents"]
        for name in ("survivor_stall_s", "unknown", "replica"):
            assert found[name] == pytest.approx(right[name], abs=0.01) if name[0] == "s" else found[name] == right[name]
        assert found["first_sign"] < found["recovered_at"]
    finally:
        monkeypatch.undo()
        time.tzset()
        line_prefixes._utc_offset.cache_clear()


def test_a_log_that_cannot_be_unpacked_is_named(tmp_path: Path) -> None:
    half, other = tmp_path / "half.log.gz", tmp_path / "other.log.zst"
    half.write_bytes(gzip.compress(LIGHTHOUSE.read_bytes())[:5000])
    other.write_bytes(b"\x28\xb5\x2f\xfd\x00")
    said: list[str] = []

    with Watcher.for_log_files(half, [other]) as watcher:
        assert print_status(watcher, echo=said.append) == BlindError.exit_code

    text = "\n".join(said)
    assert re.search(r"cannot read\s+\S*half\.log\.gz", text)
    assert re.search(r"cannot read\s+\S*other\.log\.zst", text)


def test_logs_in_the_wrong_order_tell_the_same(right: dict[str, Any], tmp_path: Path) -> None:
    assert seen(GROUPS[0], LIGHTHOUSE, *GROUPS[1:]) == right
    both = tmp_path / "both.log"  # a program that has its own lighthouse
    both.write_text(LIGHTHOUSE.read_text() + GROUPS[0].read_text())
    assert without_findings(seen(both, *GROUPS[1:])) == without_findings(right)


@pytest.mark.parametrize(
    ("seconds", "words"), [(4 * 3600, "4 h 00 min ahead"), (-2700, "45 min 00 s behind"), (100, "1 min 40 s ahead")]
)
def test_clocks_that_differ_are_found_and_corrected(
    seconds: int, words: str, right: dict[str, Any], tmp_path: Path
) -> None:
    copies = []
    for path in GROUPS:
        copies.append(tmp_path / path.name)

        def moved(match: re.Match[str]) -> str:
            t = time.mktime(time.strptime(match[0], "%Y-%m-%d %H:%M:%S")) + seconds
            return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(t))

        copies[-1].write_text(re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", moved, path.read_text()))

    found = seen(LIGHTHOUSE, *copies)
    (finding,) = [each for each in found["findings"] if each["kind"] == "clock_differs"]
    assert f"{copies[0]} {words}" in finding["message"]
    assert [each["cause"] for each in found["incidents"]] == [each["cause"] for each in right["incidents"]]

    without_lighthouse = seen(None, GROUPS[0], *copies[1:])
    assert [each["kind"] for each in without_lighthouse["findings"]] == ["clock_differs", "losses_unknown"]


def test_a_log_that_tells_nothing_is_named(tmp_path: Path) -> None:
    empty = tmp_path / "empty.log"
    empty.write_text("a warning\n")
    (finding,) = seen(LIGHTHOUSE, *GROUPS, empty)["findings"]
    assert (finding["kind"], finding["severity"]) == ("log_silent", "warning")
    assert finding["message"] == f"found no replica group events in {empty}"


@pytest.mark.parametrize("is_static", [False, True])
@pytest.mark.parametrize("encode", [lambda text: gzip.compress(text.encode()), lambda text: text.encode("utf-16")])
@pytest.mark.parametrize("text", ["first\nlast", "first\nlast\n", "only"])
def test_a_converted_log_keeps_its_last_line(
    text: str, encode: Callable[[str], bytes], is_static: bool, tmp_path: Path
) -> None:
    path = tmp_path / "a.log"
    path.write_bytes(encode(text))
    blocks = line_reader.LineReader(path, is_static=is_static).read_blocks()
    assert b"".join(lines for lines, _ in blocks).decode() == text.removesuffix("\n") + "\n"


def test_invalid_utf_16_in_a_log_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "a.log"
    path.write_bytes("a\udc00\nb\n".encode("utf-16", "surrogatepass"))
    assert b"".join(lines for lines, _ in line_reader.LineReader(path).read_blocks()).decode() == "a\ufffd\nb\n"
