#!/bin/bash
# The command is built as a string, with a variable assignment in front.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
command="MASTER_ADDR=$SLURMD_NODENAME srun python $HOME/resumable_train.py --no-torch --dir '$PWD'"
launcher run eval "$command"
