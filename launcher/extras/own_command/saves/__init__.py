"""Find the checkpoints of a user's command, and roll back an interrupted save."""
