"""Imports for the fork server that starts a check's ranks."""

from launcher.train import trainer

trainer.load_torchtitan()
