"""Run and supervise one replica group. ARCHITECTURE.md describes the sequence of steps.

- `join.py`: finds or creates the run that an array task belongs to
- `launcher_loop.py`: runs attempts until the group finishes; its docstring has a diagram
- `attempt.py`: runs one attempt, from the node health check until the ranks exit
- `training_kinds.py`: specializes an attempt for a user's script or command
- `all_ranks.py`: starts, polls and inspects the ranks on all nodes of the group
- `remote_ranks.py`: controls the ranks that srun starts on other nodes or in a container
- `leave_requests.py`: tracks when the group must leave its nodes, and how long it may take
- `reservation_end.py`: waits for the end of the task's reservation
- `guardian_requests.py`: responds to the guardian's probe, and submits a replacement task for another group
- `lighthouse_outage.py`: sends the alert if the lighthouse is lost together with the guardian
- `classic.py`: runs a job without replica groups
- `in_job_script.py`: implements `launcher run`, which wraps a command in the user's job script
"""
