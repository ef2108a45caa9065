"""Derive the state of a run from its log files and Slurm. The guardian acts on this state, and the monitor shows it.

::

    log files ─► events ─┐
                         ├─► state (incidents) ─► snapshot
    Slurm ─────► events ─┘

*Standalone logs* come from a torchft job that the kit did not start. They lack most events, so
`state/standalone_jobs.py` infers what it can, and `state/coverage.py` names what remains unknown.
"""
