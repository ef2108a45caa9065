#!/bin/bash
# The command runs in the background so that the script can handle a signal.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --signal=B:USR1@60
trap 'scontrol requeue "$SLURM_JOB_ID"' USR1
launcher run srun python ~/resumable_train.py --no-torch --dir "$PWD" --master "$SLURMD_NODENAME" &
wait $!
