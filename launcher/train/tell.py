"""Alias of `launcher/train/telemetry.py` for scripts written for version 1.3 and earlier."""

from launcher.train.recorder import Recorder, recorder
from launcher.train.telemetry import busy, metrics, weights
from launcher.train.weight_hash import weight_hash

__all__ = ["Recorder", "busy", "metrics", "recorder", "weight_hash", "weights"]
