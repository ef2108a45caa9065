#!/bin/bash
# The command is a second script, which prepares data in one step and trains in another.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
cat >stages.sh <<'END'
set -e
srun --nodes=1 --ntasks=1 touch prepared
srun python ~/resumable_train.py --dir "$PWD" --master "$SLURMD_NODENAME"
END
launcher run bash stages.sh
