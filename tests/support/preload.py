"""Imports for the process from which the ranks of the tests are forked: each of them would need seconds for these."""

import contextlib

from launcher.train.trainer import prepare_device

prepare_device("cpu")
with contextlib.suppress(ImportError):  # the ranks try it again, and their error is told
    import launcher.train.titan  # noqa: F401
