"""Train with a user-supplied command, such as torchrun.

This package runs in the launcher, outside the command, and starts, monitors and stops it. Its counterpart,
`launcher/train/hooks/`, runs inside the command's Python processes. The hooks record steps, saves and errors in the run
directory, and this package reads those records.

Before the command starts:

- `command_parser.py`: derives the node and rank counts from the command line
- `shell_script.py`: reads the command's shell script, and parses the flags of programs such as torchrun and srun
- `script_copy.py`: copies the shell script, so that later edits do not affect the run
- `command_check.py`: runs the preflight checks
- `torchtitan_command.py`: guards against known bugs in torchtitan's trainer
- `run_identity.py`: finds the run that belongs to a `launcher run` line
- `shell_words.py`: translates shell syntax in a `launcher run` line into an executable command

While the command runs:

- `argv_and_env.py`: builds the command's arguments and environment
- `command_process.py`: starts, inspects and stops the command on one node
- `foreground_command.py`: runs the command of `launcher run`, passing its streams and signals through
- `standby_torchrun.py`: starts the next torchrun in advance to speed up a restart
- `elastic_nodes.py`: continues on fewer nodes, and grows when nodes become free
- `remote_nodes.py`: inspects the ranks that the command started on other nodes
- `loss_in_log.py`: extracts the training loss from the log
- `saved_checkpoints.py`: tracks the latest checkpoint

After the command exits:

- `rank_exits.py`, `srun_exits.py`: determine which ranks failed, and on which nodes
- `masked_crash.py`: detects a crash that a shell script ignored
- `stop_signals.py`: detects whether the command handled a signal that announces a planned stop
- `interrupted_save.py`: commits or rolls back the saves that were open
- `missing_files.py`: detects a save that wrote only part of a checkpoint
- `stale_files.py`: removes leftover files that would block a restart
- `job_requeue.py`: requeues the job in which `launcher run` runs

`launcher/replica_group/training_kinds.py` adapts the launcher's supervision to commands.
"""
