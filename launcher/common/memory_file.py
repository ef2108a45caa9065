"""Create files that work even if the disk is full."""

import os
import tempfile


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, unnamed file in memory."""
    if hasattr(os, "memfd_create"):  # conda's Python is built for an old glibc, and lacks it.
        return os.memfd_create(name)
    with tempfile.TemporaryFile(prefix=name, dir="/dev/shm") as file:
        return os.dup(file.fileno())
