"""Detect hung ranks, and identify the rank that the others are waiting for and its line of code."""
