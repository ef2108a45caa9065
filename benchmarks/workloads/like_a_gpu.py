"""Simulate GPU computation, which takes time but almost no CPU, so that many ranks fit on a small machine.

Enable it with ``--experimental.custom_import=benchmarks.workloads.like_a_gpu``.
``MICRO_BATCH_SECONDS`` sets the duration.
"""

import os
import time

from launcher.train.runtime import injected_faults

SECONDS = float(os.environ.get("MICRO_BATCH_SECONDS", "0.2"))

injected_faults.before_each_micro_batch(lambda: time.sleep(SECONDS))
