"""Measure step times and node load, and log the training metrics."""
