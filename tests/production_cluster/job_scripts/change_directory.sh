#!/bin/bash
# The script changes its directory first, and the command contains the date.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
results=$PWD
mkdir -p source && cd source || exit 1
launcher run srun --label python ~/resumable_train.py --no-torch --dir "$results" \
    --master "$SLURMD_NODENAME" --name "$(date +%s%N)"
