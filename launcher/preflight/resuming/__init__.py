"""Compare a new run with the run whose checkpoint it starts from. `--resume`, `--from` and plain sbatch all use this.

- `start.py`: reads the checkpoint, the old run and the data, and calls `resume_plan.py`
- `resume_plan.py`: the pure comparison, which returns the plan or the reasons to reject the run
- `data_plan.py`: the position in the data at which the new run continues
- `data_summary.py`: the tokens and epochs that the run reads
- `setting_changes.py`: the settings that change, and their consequences
- `saved_run.py`: the stored settings of an earlier run, and the runs before and after it
"""
