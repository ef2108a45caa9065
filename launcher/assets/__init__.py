"""`launcher assets`: download models and convert text to token files."""
