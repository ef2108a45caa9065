"""Only the code under test can trigger a fake sleep."""

from __future__ import annotations

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

from launcher.common.system import wait_until
from tests.support.fake_sleep import replace_sleep
from tests.support.paths import REPOSITORY


def sleep_once_in_launcher(seconds):
    wait_until(iter([False, True]).__next__, 60, seconds)


def test_fake_sleep_ignores_older_threads_and_libraries(monkeypatch):
    sleeps = []
    with ThreadPoolExecutor(1) as old_thread, ThreadPoolExecutor(1) as new_thread:
        old_thread.submit(int).result(60)  # The first call starts the thread.
        replace_sleep(monkeypatch, sleeps.append)

        old_thread.submit(sleep_once_in_launcher, 0.01).result(60)
        subprocess.run(["sleep", "0.1"], check=True, timeout=60)
        sleep_once_in_launcher(7)
        new_thread.submit(sleep_once_in_launcher, 8).result(60)

    assert sleeps == [7, 8]


def test_no_test_replaces_sleep_for_the_whole_process():
    pattern = re.compile(r'setattr\(\s*"?[\w.]*time(\.|,\s*")sleep"')
    files = [path.name for path in (REPOSITORY / "tests").rglob("*.py") if pattern.search(path.read_text())]
    assert files == ["fake_sleep.py"], "use replace_sleep from tests/support/fake_sleep.py"
