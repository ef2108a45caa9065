"""Recover replica groups that fail or hang. ARCHITECTURE.md lists what detects each failure, and how quickly.

These modules choose and perform the next action:

- `restarts.py`: the policy for a group whose ranks have exited, applied by `launcher/replica_group/launcher_loop.py`
- `guardian_rules.py`: the policy for a group that its own launcher cannot recover
- `replacements.py`: the guardian's rules for unreachable nodes and stuck tasks
- `guardian.py`: performs the guardian's actions

These modules determine what happened:

- `failures.py`: determines why ranks exited, and which failure is the root cause
- `hangs/`: detects hangs and identifies the rank at fault
"""
