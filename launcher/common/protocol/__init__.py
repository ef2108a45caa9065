"""Define what the processes of a run must agree on: timeouts, exit causes, rank variables and authentication."""
