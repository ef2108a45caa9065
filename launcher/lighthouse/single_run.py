"""Start a lighthouse that serves one run and stops with it.

`submit` starts one itself. After a plain sbatch, a task requests one from a busy lighthouse's supervisor, so that the
run's guardian is on the login node too, and survives the loss of all replica groups.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.common.logs import ignore_errors, logger, plain_logger
from launcher.common.network import describe_port_holder
from launcher.common.system import wait_until
from launcher.config.setting_layers import without_job_variables
from launcher.lighthouse.client import format_url
from launcher.lighthouse.discovery import Candidate
from launcher.lighthouse.process import start_lighthouse
from launcher.lighthouse.registry import Address, LighthouseDir, TakeoverTerms
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm

#: The number of consecutive ports to try for a new lighthouse.
PORT_SEARCH_RANGE = 200
#: How long a task waits for the lighthouse that it has requested.
REQUEST_TIMEOUT_SECONDS = 60.0


def start_for_run(
    outputs: Outputs, host: str, first_port: int, env: Mapping[str, str], name: str = "", flags: Sequence[str] = ()
) -> tuple[Address, LighthouseDir]:
    """Start a lighthouse on the first usable port, and wait until it responds."""
    for port in range(first_port, first_port + PORT_SEARCH_RANGE):
        folder = LighthouseDir.for_url(outputs, format_url(host, port))
        belongs_to_other_user = folder.path.exists() and not os.access(folder.path, os.W_OK)
        if belongs_to_other_user or describe_port_holder(port):
            continue
        if not folder.release_if_ended(Slurm(env=env)):  # An active run has lost the lighthouse on this port.
            continue

        if name:
            folder = LighthouseDir(outputs.lighthouses / name)
        options = {"outputs": outputs.root, "host": host, "port": port, "name": folder.name}
        args = ["lighthouse", "up", "--with-run", "--reserved", *flags]
        args += [f"--{key}={value}" for key, value in options.items()]
        try:
            return start_lighthouse(args, folder, env), folder
        except UsageError:
            if not describe_port_holder(port):  # Otherwise another process just took the port.
                raise
    raise KitError(f"no port from {first_port} to {first_port + PORT_SEARCH_RANGE - 1} is free for a lighthouse")


def request_lighthouse(busy: Candidate, terms: TakeoverTerms, outputs: Outputs, folder: LighthouseDir) -> str:
    """Request a lighthouse from ``busy``, or else arrange a takeover, and return a URL."""

    def responds() -> bool:
        address = folder.address()
        return address is not None and not folder.reachability_problem(address.url)

    accepts_requests = not busy.problem and not busy.folder.is_hosted()
    if accepts_requests and not responds():
        logger.info(f"this run gets its own lighthouse, next to {busy.address.url}")
        with busy.folder.request(folder.name, outputs):
            wait_until(responds, REQUEST_TIMEOUT_SECONDS, interval=0.5)
    if responds() and (address := folder.address()):
        return address.url

    problem = f"no second lighthouse on {busy.address.host} can be reached"
    if shutil.which("squeue") is None:
        raise UsageError(f"{problem}, and a task without Slurm's commands cannot host one: use `{LAUNCHER} submit`")
    logger.warning(f"{problem}, so a replica group will host this run's lighthouse and guardian")
    # These records describe a host that has exited. The withdrawal also stops a lighthouse that a firewall hides.
    with ignore_errors(KitError):  # Generation 1 exists already.
        placeholder = replace(busy.address, identity="", with_run=True)
        folder.publish(placeholder, folder.name, terms=replace(terms, is_hosted=True), replaces=0)
    folder.withdraw(1)
    return busy.address.url


class RequestHandler:
    """Starts the lighthouses that tasks request from a supervisor, one at a time and in the background."""

    def __init__(self, folder: LighthouseDir, host: str, port: int, heartbeat_ms: int) -> None:
        self._folder = folder
        self._host = host
        self._port = port
        self._flags = [f"--heartbeat-timeout-ms={heartbeat_ms}"]
        self._handled: set[str] = set()
        """Every task of an array may send the same request."""
        self._executor = ThreadPoolExecutor(1)

    def poll(self) -> None:
        for name, outputs in self._folder.pop_requests():
            if name not in self._handled:
                self._handled.add(name)
                self._executor.submit(self._start, name, outputs)

    def _start(self, name: str, outputs: Outputs) -> None:
        env = without_job_variables(os.environ)
        try:
            address, _ = start_for_run(outputs, self._host, self._port + 1, env, name, self._flags)
        except (KitError, OSError) as error:
            plain_logger.info(f"could not start a lighthouse for {name}: {error}")
        else:
            plain_logger.info(f"started the lighthouse {address.url} for {name}")
