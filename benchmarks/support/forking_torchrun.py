"""torchrun with torchtitan already imported, so that it forks restarted ranks as the kit's launcher does.

Otherwise, the baselines' ranks would compete for this machine's few cores while they import torch. Pass
``--run-path --start-method=fork``.
"""

import gc
import os
import signal

from torch.distributed.run import main

from benchmarks import titan_on_cpu

titan_on_cpu.hide_gpus()

import datasets  # noqa: E402, F401
import torchtitan.experiments.ft.train  # noqa: E402
import torchtitan.models.llama3  # noqa: E402, F401

# torchrun's own handler could not end a rank that is blocked in a collective.
os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
gc.freeze()
main()
