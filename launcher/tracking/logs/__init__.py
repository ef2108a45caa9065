"""Turn log files and Slurm's status into events."""
