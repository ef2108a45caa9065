"""Derive the state of a run from its log files and Slurm. The guardian acts on this state, and the monitor shows it.

::

    log files ─► events ─┐
                         ├─► state (incidents) ─► snapshot
    Slurm ─────► events ─┘

*Standalone logs* come from a torchft job that the kit did not start. They lack most events, so the state infers those
(``RunState.from_standalone_logs``).
"""
