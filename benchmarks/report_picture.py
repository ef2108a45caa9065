"""Render the manual's screenshot of the top of a run's HTML report. Requires Chromium.

Rerun this when the report changes, and check the image. In a sandbox with three nodes, run::

    export TFT_MIN_STEP_SECONDS=1    # keeps the step time independent of the machine's load
    launcher submit configs/debug-cpu.toml --replicas 3 --ranks-per-node 1 -- --training.steps 110
    launcher drill node-down --yes    # after step 20
    python benchmarks/report_picture.py outputs/torchft/tft-12    # after the last step
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from launcher.monitor import report
from launcher.run import RunDir

REPOSITORY = Path(__file__).parent.parent
PICTURE = REPOSITORY / "benchmarks" / "results" / "report.png"
#: The size in pixels. The screenshot ends below the bars of the replica groups.
WIDTH, HEIGHT = 1100, 1120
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
        sys.exit("usage: python benchmarks/report_picture.py RUN_FOLDER")
    browser = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if browser is None:
        sys.exit("there is no chromium on the PATH: install it")

    with tempfile.TemporaryDirectory() as folder:
        page = report.write_report(RunDir(Path(sys.argv[1]).absolute()))
        draw(browser, page, Path(folder))
    print(f"{PICTURE}: {PICTURE.stat().st_size / 1000:.0f} kB")


def draw(browser: str, page: Path, profile: Path) -> None:
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium does not start as root without it
    size = f"--window-size={WIDTH},{HEIGHT}"
    targets = [f"--user-data-dir={profile}", f"--screenshot={PICTURE}", page.as_uri()]
    subprocess.run(
        [browser, *BROWSER_FLAGS, *as_root, size, *targets], check=True, timeout=60, stderr=subprocess.DEVNULL
    )


if __name__ == "__main__":
    main()
