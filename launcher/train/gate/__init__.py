"""Keep other users out of the servers that torch and torchft start in a rank, which authenticate nobody.

::

    client ─► route ══ handshake with the run's key, then ordinary TCP ══► door ─► server on loopback

Routes and doors are listeners of the rank's *gate*, a small process (`process`). `patches` puts torch and torchft
behind it. Gradients do not pass through the gate. docs/SECURITY.md lists what remains open.

The gate shares its authentication with `launcher.lighthouse.relay`, but not its forwarding. A relay hides an outage by
holding its clients, and cuts a silent peer after seconds. The gate must report a dead server at once, and its
connections within a group must outlast a network outage.
"""
