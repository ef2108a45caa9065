"""Display the status of a run."""
