"""`launcher compare`: measure the kit, plain HSDP and stock torchft on two nodes, through the shipped job scripts."""
