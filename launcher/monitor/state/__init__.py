"""The state of a run and the rules that update it. Nothing in this package performs I/O.

- `run_state.py`: the state of the run as a whole
- `group_state.py`: the state of one replica group and its latest attempt
- `progress.py`: training speed and loss
- `goodput.py`: splits the wall time into useful time and losses
- `event_handlers/`: updates the state for each kind of event
- `incidents.py`: each failure's cause, recovery timeline and cost
- `culprits.py`: the rank that caused a hang or slowdown
- `weight_comparison.py`: checks that all groups have the same weights
- `stalls.py`: decides whether the run as a whole is stalled
- `late_groups.py`: decides when a group that makes no progress counts as hung
- `requeues.py`: decides whether a failed task is requeued
- `guardian_actions.py`: the actions that the guardian can take for a group
- `snapshot.py`: the run state and cluster status at one point in time
"""
