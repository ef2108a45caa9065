"""What is wrong with a run, and what to do about it. Decided by a snapshot alone.

- `findings.py`: what a person should know now
- `pending_tasks.py`: which tasks Slurm will never start
- `slowdowns.py`: whether the run is slower than in its first hour, and why; `slowdown_messages.py`: the same in words
- `exclusions.py`: which nodes a group must avoid; `bad_nodes.py`: which nodes have failed in many runs
- `fallbacks.py`: what to try next if a run has never trained a step
"""
