#!/bin/bash
# srun starts each rank directly, as in most guides for Lightning.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
MASTER_ADDR=$(scontrol show hostnames | head -n 1)
export MASTER_ADDR MASTER_PORT=$((10000 + SLURM_JOB_ID % 10000))
launcher run srun python ~/resumable_train.py --dir "$PWD"
