# Profile for a Slurm cluster with eight H100 GPUs per node. Copy this file, name it after your cluster, and adjust the
# values. docs/reference/settings.md lists all keys.

partition: h100
# account: my-team
time_limit: 1-00:00:00    # per Slurm allocation of a replica group; the run continues afterwards
# gpus_per_node: 4        # default: 8
# gpu_type: h100          # if your Slurm rejects jobs without a GPU type

# Replica groups exchange gradients at every step, so set this to the fastest network that all nodes share. To list the
# interfaces, see docs/guides/network.md. By default, TCP uses the network of the node's host name.
# interface: ib0
# environment: /shared/me/env     # default: .env, or the environment in which you run `submit`
# lighthouse_host: 10.0.0.5       # if the nodes cannot reach this machine by its host name

# flags: --debug.deterministic    # identical results despite failures (docs/concepts/reproducibility.md)

variables:
  WANDB_PROJECT: llama-pretraining
  # Exclude InfiniBand ports that connect to storage or do not reach the other nodes (`ibstat` lists all ports):
  # NCCL_IB_HCA: ^=mlx5_2,mlx5_7
  # NCCL_DEBUG: INFO      # logs which network NCCL selects
