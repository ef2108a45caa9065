#!/bin/bash
# timeout stops the command before the time limit, and the script checks its exit code.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
launcher run timeout 23h srun python ~/resumable_train.py --no-torch --dir "$PWD" --master "$SLURMD_NODENAME"
code=$?
if [ "$code" = 124 ]; then sbatch "$0"; fi
exit "$code"
