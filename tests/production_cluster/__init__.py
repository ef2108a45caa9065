"""Tests on a production-like Slurm cluster. `cluster.py` describes the cluster, and `conftest.py` provides it."""
