"""Accumulate and clip one rank's gradients, and prepare the weight update. `launcher.train.exchange` sends them."""
