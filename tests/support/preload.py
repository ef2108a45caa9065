"""Import torch and torchtitan in the fork server, which saves each forked rank several seconds."""

import contextlib
import gc

from launcher.train.runtime.import_patches import prepare_device

gc.disable()  # Imports create many objects, and none of them is garbage.
prepare_device("cpu")
with contextlib.suppress(ImportError):  # The ranks repeat the import, and report the error.
    import launcher.train.titan  # noqa: F401
gc.freeze()
gc.enable()
