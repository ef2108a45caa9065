"""Start and stop the processes of a user's command, and detect their crashes and stalls."""
