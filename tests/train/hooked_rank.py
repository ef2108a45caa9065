"""Gives the model a forward hook on rank 1 only, as a user's logging might.

The trainer loads this module with ``--experimental.custom_import``.
"""

import os

from torchtitan.models.llama3 import Transformer

initialize = Transformer.__init__


def initialize_with_hook(model, *arguments):
    initialize(model, *arguments)
    model.norm.register_forward_hook(lambda *_: None)


if os.environ["RANK"] == "1":  # The patch itself is custom code.
    Transformer.__init__ = initialize_with_hook
