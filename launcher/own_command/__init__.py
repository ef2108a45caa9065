"""Trains with a command of the user's own, such as torchrun.

It works in two halves. This folder runs in the launcher, outside of the command: it starts, watches and ends it.
`launcher/train/hooks/` runs inside the command's Python processes. The hooks write steps, saves and errors to files in
the folder of the run, and this folder reads them there.

Before it starts:

- `command_parser.py`: how many nodes and ranks it wants, as typed
- `shell_script.py`: the script that it runs; `script_copy.py`: a copy of it, which nobody edits
- `command_check.py`: whether it can start; `torchtitan_command.py`: guards against known bugs of torchtitan's trainer

On each node:

- `argv_and_env.py`: the words and variables that it gets
- `command_process.py`: its process; `standby_torchrun.py`: makes its next start faster
- `elastic_nodes.py`: goes on with fewer nodes, and takes more once they are free
- `foreground_command.py`: the same of one that stands in a job script (`launcher run`)
- `remote_nodes.py`: inspects the ranks that it started on other nodes
- `rank_exits.py`, `srun_exits.py`: which ranks failed, and on which nodes
- `run_identity.py`: finds the run of a `launcher run` line; `shell_words.py`: makes its words executable
- `job_requeue.py`: requeues the job in which `launcher run` runs
- `masked_crash.py`: detects a crash that a shell script ignored
- `stop_signals.py`: whether it handled a signal that announces a planned stop
- `loss_in_log.py`: its loss, from its log
- `saved_checkpoints.py`: which of its checkpoints is the newest
- `missing_files.py`: whether a save wrote only a part of a checkpoint
- `interrupted_save.py`, `stale_files.py`: what killed ranks have left half-written, or in the way

What differs from other runs while it trains is in `launcher/replica_group/training_kinds.py`.
"""
