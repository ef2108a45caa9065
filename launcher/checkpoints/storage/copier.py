"""Run the uploader for a guardian of version 1.8, which starts this module from the updated clone."""

import runpy

if __name__ == "__main__":
    runpy.run_module("launcher.extras.object_storage.uploader", run_name="__main__")
