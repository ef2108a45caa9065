"""The guardian: the process on the login node that recovers a replica group whose own launcher cannot act.

It applies pure rules to the monitor's snapshots, and then restarts hung groups and requeues or replaces lost tasks.
"""
