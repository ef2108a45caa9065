"""Define and load the launcher's settings and the training configuration. `launcher.preflight` checks their values."""
