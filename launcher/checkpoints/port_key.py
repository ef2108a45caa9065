"""Replace a run's key if a scratch purge has deleted it while no launcher had a copy. Checkpoints never contain it."""

from __future__ import annotations

from launcher.checkpoints.run_files import has_trained
from launcher.common.files import exists_in_listing
from launcher.common.logs import logger
from launcher.common.protocol import secret
from launcher.common.system import wait_until
from launcher.run.directory import RunDir


def ensure_port_key(run: RunDir, restore_seconds: float) -> None:
    """Create a missing key, unless a running group restores it in time. That group would reject a new key."""
    if exists_in_listing(run.port_key):
        return
    if has_trained(run):
        logger.warning(f"{run.port_key} was deleted; waiting {restore_seconds:g} s for another group to restore it")
        wait_until(lambda: exists_in_listing(run.port_key), restore_seconds, interval=1.0)
    secret.create(run.port_key)
