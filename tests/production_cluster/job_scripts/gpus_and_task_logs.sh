#!/bin/bash
# The job requests GPUs, and each task writes its own log.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gres=gpu:1
export MASTER_ADDR=$SLURMD_NODENAME
launcher run srun --kill-on-bad-exit --output=task-%t.txt python ~/resumable_train.py --dir "$PWD"
