"""Print a compute node's hardware and packages. `slurm/upstream.sh` runs this module before a stock system trains."""

from __future__ import annotations

import sys
from importlib import metadata

from launcher.common.errors import KitError
from launcher.common.hardware import infiniband
from launcher.tools.gpu_check.machine import detect_machine

#: Makes the job script describe its node. The value is the device.
DESCRIBE_VARIABLE = "LAUNCHER_DESCRIBE_NODE"
PREFIX = "compared node: "
TIMEOUT_SECONDS = 120.0


def describe_node(device: str) -> str:
    parts = [detect_machine(device, TIMEOUT_SECONDS).description]
    distributions = metadata.packages_distributions()
    for package in ("torchtitan", "torchft"):
        parts += [f"{name} {metadata.version(name)}" for name in sorted(set(distributions.get(package, ())))]
    return ", ".join([*parts, f"{len(infiniband.active_devices())} active RDMA adapters"])


if __name__ == "__main__":
    try:
        print(PREFIX + describe_node(sys.argv[1]))
    except KitError as error:
        sys.exit(f"warning: could not describe this node: {error}")
