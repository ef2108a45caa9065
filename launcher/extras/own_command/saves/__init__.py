"""Find the checkpoints of a user's command, and describe an interrupted save."""
