#!/bin/bash
# Installed as both Prolog and Epilog. Runs the script that the test set for this node, or else the one for all nodes.
export PATH=/usr/bin:/bin
kind=$(basename "$0")
for hook in /etc/slurm/hooks/"$kind".{"$SLURMD_NODENAME",all}; do
    [ ! -f "$hook" ] || exec bash "$hook"
done
