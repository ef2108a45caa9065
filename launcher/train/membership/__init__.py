"""Let a replica group join the run, heal from a peer, drop out when it is late, and leave."""
