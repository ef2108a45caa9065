"""Run Slurm's commands, build their arguments and parse their output."""
