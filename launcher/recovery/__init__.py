"""Brings back what is lost or hangs. ARCHITECTURE.md has a row for each case: who notices it, and after which time.

Two files decide what follows:

- `restarts.py`: for a replica group whose ranks have ended. `launcher/replica_group/launcher_loop.py` does it
- `guardian_rules.py`: for one that its launcher cannot help. `guardian.py` does it. `replacements.py` has the
  rules for unreachable nodes and stuck tasks

The others say what has happened:

- `failures.py`: why ranks have ended, and which of them is the cause
- `hangs/`: whether ranks hang, and which one is to blame
"""
