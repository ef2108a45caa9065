"""Run ``plain_train.py`` with the heartbeats that NVIDIA's resiliency extension expects.

https://nvidia.github.io/nvidia-resiliency-ext/fault_tolerance/integration/heartbeats.html
"""

import sys
from pathlib import Path

import nvidia_resiliency_ext.fault_tolerance as fault_tolerance

sys.path.insert(0, str(Path(__file__).parents[2]))

from launcher.train.extras.gpu_workloads import plain_train

client = fault_tolerance.RankMonitorClient()
client.init_workload_monitoring()
plain_train.main(client.send_heartbeat)
