"""The parts of a training step: its batch, the checks for NaN and corruption, validation and the save schedule."""
