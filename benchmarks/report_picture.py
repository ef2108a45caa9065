"""Render the screenshots of a run's HTML report for the manual and the README. Requires Chromium.

Rerun this when the report changes, and check the images. In a sandbox with three nodes, run::

    export TFT_MIN_STEP_SECONDS=1    # keeps the step time independent of the machine's load
    launcher submit configs/debug-cpu.toml --replicas 3 --ranks-per-node 1 -- --training.steps 70
    launcher drill node-down --yes    # after step 20
    python -m benchmarks.report_picture outputs/torchft/tft-12    # after the last step
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from launcher.extras import report
from launcher.run.directory import RunDir

REPOSITORY = Path(__file__).parent.parent
RESULTS = REPOSITORY / "benchmarks" / "results"
#: The width and heights in pixels. Each screenshot ends below the loss chart.
WIDTH = 1100
REPORT_HEIGHT = 1560
TIMELINE_HEIGHT = 700
#: The headings of the sections that the README shows.
TIMELINE_SECTIONS = ("Replica groups", "Loss by step")
BROWSER_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
    "--hide-scrollbars",
)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: python -m benchmarks.report_picture RUN_FOLDER")
    browser = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if browser is None:
        sys.exit("there is no chromium on the PATH: install it")

    with tempfile.TemporaryDirectory() as folder:
        page = report.write_report(RunDir(Path(sys.argv[1]).absolute()))
        timeline = Path(folder, "timeline.html")
        timeline.write_text(select_timeline(page.read_text()))
        draw(browser, page, RESULTS / "report.png", REPORT_HEIGHT, Path(folder))
        draw(browser, timeline, RESULTS / "timeline.png", TIMELINE_HEIGHT, Path(folder))


def select_timeline(html: str) -> str:
    """Return a report with only its `TIMELINE_SECTIONS`."""
    sections = re.findall(r"(?s)<section>.*?</section>", html)
    selected = [section for section in sections if any(f"<h2>{name}</h2>" in section for name in TIMELINE_SECTIONS)]
    return f"{html.partition('<main>')[0]}<main>{''.join(selected)}</main>"


def draw(browser: str, page: Path, picture: Path, height: int, profile: Path) -> None:
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium does not start as root without it
    size = f"--window-size={WIDTH},{height}"
    targets = [f"--user-data-dir={profile}", f"--screenshot={picture}", page.as_uri()]
    subprocess.run(
        [browser, *BROWSER_FLAGS, *as_root, size, *targets], check=True, timeout=60, stderr=subprocess.DEVNULL
    )
    print(f"{picture}: {picture.stat().st_size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
