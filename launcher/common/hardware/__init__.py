"""Query this node's GPUs and InfiniBand ports, and interpret their errors."""
