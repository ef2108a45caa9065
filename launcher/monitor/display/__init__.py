"""What a person sees of a run.

- `follow.py`: the command `launcher monitor`
- `screen.py`: how the run stands; `formatting.py`: times, amounts and texts
- `run_metrics.py`: the same as numbers and JSON
"""
