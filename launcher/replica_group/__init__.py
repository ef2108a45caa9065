"""Keeps one replica group going. ARCHITECTURE.md has the steps in their order.

- `join.py`: finds the run to which an array task belongs, or begins it
- `launcher_loop.py`: start after start, until the group has finished. It begins with a picture
- `attempt.py`: one start, from the check of the node to the end of the ranks
- `training_kinds.py`: what differs for a script or a command of the user's own
- `all_ranks.py`: the ranks of all its nodes; `remote_ranks.py`: those that srun starts
- `leave_requests.py`: when it must leave its node, and how long it may take
- `guardian_requests.py`: responds to the guardian's probe, and submits a replacement task for another group
- `classic.py`: a job without replica groups
- `in_job_script.py`: `launcher run`, a command in a job script of the user's own
"""
