"""Diagnose problems with a run from a snapshot of its state, and suggest fixes."""
