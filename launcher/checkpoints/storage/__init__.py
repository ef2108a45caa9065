"""The uploader's entry point in version 1.8. The code is in `launcher.extras.object_storage`."""
