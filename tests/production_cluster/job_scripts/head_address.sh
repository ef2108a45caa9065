#!/bin/bash
# The head node's address and a random name are arguments of the command.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
nodes=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
head_ip=$(srun --nodes=1 --ntasks=1 -w "${nodes%%$'\n'*}" hostname --ip-address)
launcher run srun python ~/resumable_train.py --no-torch --dir "$PWD" --master "$head_ip" --name "run-$RANDOM"
