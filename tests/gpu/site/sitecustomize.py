"""Install the simulated GPU. Python imports this module at startup if its directory is in PYTHONPATH."""

import os

if os.environ.get("SIMULATED_GPU"):
    from tests.gpu import simulated

    simulated.install_with_torch()
