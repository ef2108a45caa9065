"""A simulated Slurm cluster with a simulated clock, against which the real guardian and commands run.

- `slurm_model.py`: Slurm's scheduler, nodes and command-line tools
- `run_model.py`: the launchers and the lighthouse of one run
- `history.py`: random faults and user actions, and the invariants
"""
