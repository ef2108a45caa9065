"""Import torch and torchtitan for the device in ``TFT_DEVICE``, so that ranks forked afterwards start immediately."""

from launcher.train import trainer

trainer.load_torchtitan()
