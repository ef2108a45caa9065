"""Recover replica groups that fail or hang. ARCHITECTURE.md lists what detects each failure, and how quickly.

These modules choose and perform the next action:

- `restarts.py`: the policy for a group whose ranks have exited, applied by `launcher/replica_group/launcher_loop.py`
- `guardian_rules.py`: the policy for a group that its own launcher cannot recover
- `replacements.py`: the guardian's rules for unreachable nodes and stuck tasks
- `group_tasks.py`: the role of each task of a group that is being replaced
- `run_end.py`: the guardian's rules for a cancelled run
- `guardian.py`: performs and records the guardian's actions
- `slurm_actions.py`: combines those actions into few Slurm commands
- `new_tasks.py`: submits replacements and additional groups
- `downed_nodes.py`: keeps a requeued task off a node that was just marked down
- `job_requests.py`: rebuilds a job's sbatch flags, and tests its node exclusions

These modules determine what happened:

- `failures.py`: determines why ranks exited, and which failure is the root cause
- `hangs/`: detects hangs and identifies the rank at fault
"""
