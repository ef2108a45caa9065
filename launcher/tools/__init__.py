"""Tools for trying out and testing the launcher and a cluster."""
