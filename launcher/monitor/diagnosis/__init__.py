"""Diagnose problems with a run from a snapshot of its state, and suggest fixes.

- `findings.py`: the rules that produce findings, which are problems that need the user's attention
- `finding_kinds.py`: the meaning of each kind of finding, and who resolves it
- `verdict.py`: summarizes a run as healthy, degraded, in need of attention and so on
- `pending_tasks.py`: identifies pending tasks that Slurm will not start without intervention
- `node_shortage.py`: detects replica groups that wait while nodes are out of service
- `rollback.py`: finds the checkpoint to roll back to, and missing permanent checkpoints
- `slowdowns.py`: detects that a run is slower than in its first hour, and finds the cause
- `slowdown_messages.py`: formats slowdowns as messages
- `idle_gpus.py`: detects a batch size that leaves GPUs idle
- `missing_groups.py`: reports what a fixed batch costs while replica groups are missing
- `exclusions.py`: chooses the nodes that a replica group must avoid
- `bad_nodes.py`: tracks nodes that fail repeatedly across runs
- `fallbacks.py`: suggests a simpler setup for a run that never trained a step
"""
