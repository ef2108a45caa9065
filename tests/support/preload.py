"""Import torch and torchtitan in the fork server, which saves each forked rank several seconds."""

import contextlib

from launcher.train.runtime.import_patches import prepare_device

prepare_device("cpu")
with contextlib.suppress(ImportError):  # The ranks repeat the import, and report the error.
    import launcher.train.titan  # noqa: F401
