# Profile for the single-machine Slurm cluster of `launcher sandbox up`, which trains a small model without GPUs.

device: cpu
ranks_per_node: 1
lighthouse_host: 127.0.0.1
