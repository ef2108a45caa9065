"""Calculate a run's step time and duration before it starts. `launcher.jobs.lost_time` adds the cost of failures."""
