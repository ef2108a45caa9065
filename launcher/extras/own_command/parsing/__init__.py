"""Find srun, torchrun and their options in a user's command or shell script."""
