"""Run ``plain_train.py`` with the heartbeats that NVIDIA's resiliency extension expects.

https://nvidia.github.io/nvidia-resiliency-ext/fault_tolerance/integration/heartbeats.html
"""

import nvidia_resiliency_ext.fault_tolerance as fault_tolerance

from launcher.tools.gpu_check.workloads import plain_train

client = fault_tolerance.RankMonitorClient()
client.init_workload_monitoring()
plain_train.main(client.send_heartbeat)
