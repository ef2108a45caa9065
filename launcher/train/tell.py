"""Alias of `launcher/train/telemetry.py` for scripts written for version 1.3 and earlier."""

from launcher.train.gradients.weight_hash import weight_hash
from launcher.train.runtime.recorder import Recorder, recorder
from launcher.train.telemetry import busy, metrics, weights

__all__ = ["Recorder", "busy", "metrics", "recorder", "weight_hash", "weights"]
