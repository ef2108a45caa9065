"""Turn log files and Slurm's status into events.

- `event_stream.py`: merges the log files of a run into one event stream
- `line_reader.py`: reads a growing, rotated or compressed log file
- `line_prefixes.py`: strips the prefixes that log collectors add to lines
- `text_logs.py`: parses the text logs of any torchft training job
- `standalone_logs.py`: classifies individual log files and corrects their clock offsets
- `slurm_polling.py`: queries Slurm and derives events from its responses
"""
