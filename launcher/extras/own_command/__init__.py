"""Supervise a user's own training command, such as torchrun.

This package runs in the group launcher, outside the command. Its counterpart, `launcher.extras.hooks`, runs inside the
command's Python processes and records steps, saves and errors in the run directory, where this package reads them.
"""
