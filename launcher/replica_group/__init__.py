"""The group launcher: the process in each Slurm task that starts, restarts and moves a replica group's ranks."""
