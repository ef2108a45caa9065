"""Display the status of a run.

- `follow.py`: implements `launcher monitor`
- `screen.py`: renders the status screen
- `formatting.py`: formats times, counts and log text
- `run_metrics.py`: computes the run's metrics and its JSON representation
"""
