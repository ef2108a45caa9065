"""The lighthouse: torchft's server that tells replica groups who trains with whom.

::

    replica group ─► relay on its node ─► relay of the supervisor ─► server (torchft)
                                                                       │ what it prints
    monitor ◄────────────── events in the folder of the run ◄──────────┘

The supervisor starts the server again when it dies. The relays hold the replica groups meanwhile.

- `registry.py`: the files that say where each lighthouse is, and which run it serves
- `client.py`: asks a lighthouse; `discovery.py`: finds the one for a run
- `process.py`: starts and ends the supervisor; `lighthouse_defaults.py`: which one is meant if a command names none
- `supervisor.py`: keeps the server running; `guardian_process.py`: runs the guardian beside it
- `server_output.py`: makes events of what the server prints; `log_parser.py`: reads that, and those events;
  `group_numbers.py`: which replica group is meant
- `relay.py`: an address that stays when the server moves
- `server.py`: the server, in a process of its own
"""

from launcher.lighthouse.registry import Address, LighthouseDir

__all__ = ["Address", "LighthouseDir"]
