"""Display the status of a run.

- `follow.py`: implements `launcher monitor` and `launcher status`
- `log_viewer.py`: implements `launcher logs`
- `screen.py`: renders the status screen
- `group_table.py`: renders the screen's table of replica groups
- `formatting.py`: formats times, counts and log text
- `run_metrics.py`: computes the run's metrics and its JSON representation
"""
