"""Read training samples from token files, which `launcher.assets` creates."""
