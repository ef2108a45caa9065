"""Define the model interface of the training loop, and the model code that both torchtitan adapters share."""
