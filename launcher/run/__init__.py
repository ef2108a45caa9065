"""Read and write a run's directory, through which the processes of the run communicate."""
