# Profile for Soperator (Slurm on Kubernetes). Login and worker pods share one jail file system, and each worker has
# eight H100 GPUs and InfiniBand. docs/reference/settings.md lists all keys.

partition: main

interface: eth0           # the pod network

# The login pods share one address, but the lighthouse runs in only one of them. Set this to that pod's own
# address (run `hostname -i` in the pod).
# lighthouse_host: 10.0.0.5

variables:
  NCCL_IB_HCA: mlx5
  UCX_NET_DEVICES: mlx5_0:1
