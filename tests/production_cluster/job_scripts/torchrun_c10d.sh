#!/bin/bash
# torchrun with a c10d rendezvous and a random ID, as in PyTorch's tutorial.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
head=$(scontrol show hostnames | head -n 1)
launcher run srun torchrun --nnodes 2 --nproc_per_node 1 --rdzv_id "$RANDOM" --rdzv_backend c10d \
    --rdzv_endpoint "$head:29500" ~/resumable_train.py --dir "$PWD"
