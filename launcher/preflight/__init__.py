"""Reject a training configuration that would fail, before anything starts. Only one subprocess imports torch."""
