"""From log files and Slurm to events.

- `event_stream.py`: all log files of a run, as one stream of events; `line_reader.py`: their lines
- `text_logs.py`: events in the text logs of any training with torchft; `line_prefixes.py`: what other programs put
  before their lines
- `standalone_logs.py`: logs of other programs, with clocks of their own
- `slurm_polling.py`: asks Slurm, and makes events of its answers
"""
