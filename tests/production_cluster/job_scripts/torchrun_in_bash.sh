#!/bin/bash
# The command is a string that each task's shell expands, as in Megatron's examples.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
set -euo pipefail
head=$(scontrol show hostnames | sed -n 1p)
command="torchrun --nnodes 2 --nproc_per_node 1 --node_rank \$SLURM_PROCID --master_addr $head --master_port 6000"
command+=" $HOME/resumable_train.py --dir $PWD"
launcher run srun --wait=60 --kill-on-bad-exit=1 bash -c "$command" 2>&1 | tee -a train.log
