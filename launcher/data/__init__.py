"""Convert text to token files and read training samples from them."""
