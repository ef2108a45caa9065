"""Upload checkpoints to object storage and download them."""

from __future__ import annotations

from collections.abc import Callable

#: Progress callback. It receives the number of bytes transferred since the previous call.
OnProgress = Callable[[int], object]
