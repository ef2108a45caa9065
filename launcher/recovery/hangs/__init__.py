"""Detect hung ranks, and identify the rank that the others are waiting for and its line of code.

- `stall_detector.py`: detects that the ranks of a command without torchft show no activity
- `blocking_ranks.py`: periodically checks whether one rank is blocking the others
- `rank_stacks.py`: queries the ranks of a node through `launcher/train/debug_server.py`, which runs in each rank
- `node_watcher.py`: runs `rank_stacks.py` on a remote node, on request through the shared file system
- `blamed_rank.py`: identifies the faulty rank from the snapshots of all ranks
- `stacks_and_profile.py`: implements `launcher stacks` and `launcher profile`
"""
