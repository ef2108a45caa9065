"""Hooks that run inside the Python processes of the user's command.

The hooks record each process's activity in files that `launcher.extras.own_command` reads. They can rely on torch being
installed in the command's environment, but not on the launcher or its dependencies.

The hooks require Python 3.10 or later. An error in a hook must never propagate to the script.
"""
