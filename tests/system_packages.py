"""Install the Debian or Ubuntu packages that the Slurm tests need: `python -m tests.system_packages`."""

import fcntl
from collections.abc import Sequence

from launcher.tools import sandbox
from tests.support.network import host_network
from tests.support.privileges import (
    OTHER_USERS,
    SLURM,
    is_available,
)

#: The production-like cluster adds accounting to the sandbox's Slurm.
#: bindfs simulates a file system that shows files late.
PACKAGES = (*sandbox.PACKAGES, "slurmdbd", "mariadb-server-core", "mariadb-client-core", "bindfs")
PROGRAMS = (*sandbox.PROGRAMS, "slurmdbd", "mariadbd", "mariadb-install-db", "mariadb", "bindfs")


def install_system_packages(packages: Sequence[str] = PACKAGES, programs: Sequence[str] = PROGRAMS) -> None:
    with open(__file__) as lock, host_network():
        fcntl.flock(lock, fcntl.LOCK_EX)  # Several pytest-xdist workers can get here at the same time.
        sandbox.install(packages, programs)


if __name__ == "__main__":
    if is_available(OTHER_USERS) and is_available(SLURM):
        install_system_packages()
    else:
        print("Not installing Slurm, which needs root and apt-get. The tests that start it will be skipped.")
