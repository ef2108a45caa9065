"""Compare a new run with the run whose checkpoint it starts from, for `--resume`, `--from` and plain sbatch."""
