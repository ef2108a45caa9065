# A Slurm cluster of nodes with eight H100 each. Copy it under the name of your cluster, and say what is different
# there. Every key: docs/settings.md.

partition: h100
# account: my-team
time_limit: 1-00:00:00    # of each start of a replica group. The run goes on after it
# gpus_per_node: 4        # if it is not 8
# gpu_type: h100          # if your Slurm refuses jobs that do not name the type

# Replica groups exchange gradients at every step, so set this to the fastest network that all nodes share. To list the
# interfaces, run `srun --nodes=1 ip -brief address`. By default, TCP uses the network of the node's host name.
# interface: ib0
# environment: /shared/me/env     # if it is not .env, nor the one in which you type `submit`
# lighthouse_host: 10.0.0.5       # if the nodes cannot reach this machine by its host name

# flags: --debug.deterministic    # the same result after failures (docs/same-result.md)

variables:
  WANDB_PROJECT: llama-pretraining
  # If some InfiniBand ports lead to the storage, or not to the other nodes, leave them out (`ibstat` lists all):
  # NCCL_IB_HCA: ^=mlx5_2,mlx5_7
  # NCCL_DEBUG: INFO      # the log then says which network NCCL has chosen
