"""Make FlashAttention 3 and 4 optional.

Works around: torchtitan 0.5 cannot build its default attention on Hopper without FlashAttention 3, or on Blackwell
without version 4, although it depends on neither. On older GPUs, it uses the kernels that torch includes.
"""

from __future__ import annotations

import logging

from torchtitan.observability.logging import warn_once
from torchtitan.tools import utils
from torchtitan.tools.utils import get_cuda_flash_attention_impl

from launcher.train.runtime.rank_signature import note_version

logger = logging.getLogger()


def make_flash_attention_optional() -> None:
    utils.get_cuda_flash_attention_impl = _select_implementation


def _select_implementation() -> str | None:
    """Return torchtitan's choice if its package is installed, or else None.

    The kernels round differently, so the result is part of the signature that all replica groups must share.
    """
    if not utils.has_cuda_capability(9, 0):
        return None
    package = "FlashAttention 4" if utils.has_cuda_capability(10, 0) else "FlashAttention 3"
    try:
        implementation = get_cuda_flash_attention_impl()
    except ValueError:
        warn_once(logger, f"{package} is not installed, so attention uses torch's own kernels, which may be slower")
        implementation = None
    note_version(package, "installed" if implementation else "missing")
    return implementation
