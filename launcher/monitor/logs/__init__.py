"""Turn log files and Slurm's status into events.

- `event_stream.py`: merges the log files of a run into one event stream
- `line_reader.py`: reads a growing, rotated or compressed log file
- `line_prefixes.py`: strips the prefixes that log collectors add to lines
- `text_logs.py`: parses the text logs of any torchft training job
- `standalone_logs.py`: classifies individual log files and corrects their clock offsets
- `rank_logs.py`: locates and reads the text logs of groups and ranks
- `guardian_heartbeat.py`: detects whether the run's guardian is alive
- `slurm_polling.py`: queries Slurm and derives events from its responses
"""
