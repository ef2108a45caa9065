"""Records what the host waits for while a backward pass sends its gradients over NCCL, on a simulated GPU::

    python -m tests.gpu.stalls

The last line gives the number of chunks, and each wait's lag: how many chunks were launched after the awaited work.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from datetime import timedelta
from types import BuiltinMethodType, FrameType, SimpleNamespace
from typing import Any

import torch
from torch import nn

from launcher.data.step_layout import plan_layout
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.gradients import gradient_sum

GPU = torch.device("cuda", 0)
LAYERS, WIDTH = 24, 8


class Echo:
    """A process group whose peer sends back what it receives, in the stream and without a wait on the host."""

    def alltoall_base(self, received: torch.Tensor, sent: torch.Tensor, *_: object) -> SimpleNamespace:
        received.copy_(sent)
        return SimpleNamespace(wait=lambda: None)

    def errored(self) -> None: ...


class WatchedExchange(TreeAllReduce):
    """Counts its chunks, and notes that count whenever its stream records an event."""

    def __init__(self) -> None:
        super().__init__(Echo(), GPU, over_tcp=False)
        self.overlaps = True
        self.timeout = timedelta(seconds=10)
        self.chunks = 0
        self.chunks_at: dict[torch.Event, int] = {}
        exchange = self

        class Stream(torch.Stream):  # type: ignore[misc]
            def record_event(self, *arguments: Any) -> torch.Event:
                event: torch.Event = super().record_event(*arguments)
                exchange.chunks_at[event] = exchange.chunks
                return event

        self._stream = Stream(GPU)

    def _reduce_chunk_over_nccl(self, total: torch.Tensor, parts: Sequence[torch.Tensor]) -> Iterator[bool]:
        self.chunks += 1
        return super()._reduce_chunk_over_nccl(total, parts)


def main() -> None:
    torch.cuda.set_device(GPU)
    gradient_sum.BUCKET_NUMEL = WIDTH * WIDTH
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))).to(GPU)
    exchange: Any = WatchedExchange()
    sums = gradient_sum.GradientSum(model.parameters(), 2, exchange)
    sums.start_step(plan_layout(2, 2), 0)
    sums.start_micro_batch(0)
    loss = model(torch.ones(1, WIDTH, device=GPU)).sum()

    lags = []

    def record_wait(frame: FrameType, kind: str, function: BuiltinMethodType) -> None:
        """Record a call that blocks the host. One that waits for anything but an event of the exchange has lag 0."""
        if kind == "c_call" and (function.__name__ in ("item", "tolist", "cpu") or "ynchronize" in function.__name__):
            awaited = function.__self__
            chunks_then = exchange.chunks_at.get(awaited) if isinstance(awaited, torch.Event) else None
            lags.append(0 if chunks_then is None else exchange.chunks - chunks_then)

    with torch.autograd.set_multithreading_enabled(False):  # The profiler sees only this thread.
        sys.setprofile(record_wait)
        loss.backward()
        sums.flush()
        sys.setprofile(None)
    sums.finish()
    print(json.dumps({"chunks": exchange.chunks, "lags": lags}))


if __name__ == "__main__":
    main()
