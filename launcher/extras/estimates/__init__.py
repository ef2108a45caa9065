"""Calculate a run's duration before it starts."""
