"""Notices that ranks hang, and names the one for which the others wait, with its line of code.

- `stall_detector.py`: whether the ranks of a torchrun command do nothing any more
- `blocking_ranks.py`: looks now and then whether ranks wait for one of them
- `rank_stacks.py`: asks the ranks of a node what they do. `launcher/train/debug_server.py` answers inside each rank
- `node_watcher.py`: runs `rank_stacks.py` on a remote node, on request through the shared file system
- `blamed_rank.py`: what all ranks say in, one culprit out
- `stacks_and_profile.py`: `launcher stacks` and `launcher profile`
"""
