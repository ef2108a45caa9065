"""Lets the launcher ask this rank what it does, also while it hangs.

torch's ``WorkerServer`` answers in a thread of its own, which needs neither the GIL nor the GPU. It has no password. So
it listens on a Unix socket, in a folder that only this user can enter (`launcher/recovery/hangs/rank_stacks.py`).
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

#: Collectives that torch's Flight Recorder remembers. To read 20,000, as torchtitan wants it to, takes a rank a second.
FLIGHT_RECORDER_SIZE = 500
#: Variables for that number. torch 2.7 and older know only the second name. Who has set either of them has chosen.
BUFFER_SIZE_VARIABLES = "TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE"
#: Seconds that the server has to begin.
START_TIMEOUT_SECONDS = 30.0
#: Name of the handler that writes a profile.
PROFILE_HANDLER = "tft_profile"
#: Name of the handler that tells what NCCL does, and of torch's own one.
COLLECTIVES_HANDLER, NCCL_TRACE_HANDLER = "tft_collectives", "dump_nccl_trace_json"
#: Description of process groups in which ranks wait for each other while they train on.
BACKGROUND_GROUP_DESC = "beside the training"


@contextlib.contextmanager
def serve_debug_requests(env: Mapping[str, str] = os.environ) -> Iterator[None]:
    """Answer while the rank trains. Training goes on without, if that is not possible."""
    path = os.path.join(env.get("TFT_SOCKETS", ""), env.get("RANK", ""))
    server = None
    if env.get("TFT_SOCKETS"):
        try:
            server = start_server(path)
        except Exception as error:
            print(f"this rank cannot be asked what it does: {error}", flush=True)

    try:
        yield
    finally:
        if server is not None:
            wait_for_server(path)
            with suppress_stderr():
                server.shutdown()


def wait_for_server(path: str) -> None:
    """Without this, a script that fails at once may never end: torch's server begins in a thread, and if it is ended
    before that, it goes on for ever."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(START_TIMEOUT_SECONDS)
        connection.connect(path)
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        connection.recv(1)


def start_server(path: str) -> Any:
    torch_c10d: Any = importlib.import_module("torch._C._distributed_c10d")
    enable_flight_recorder(getattr(torch_c10d, "_dump_fr_trace_json", None))  # since torch 2.8
    if hasattr(torch_c10d, "_register_handler"):  # since torch 2.10
        handlers = {PROFILE_HANDLER: handle_profile_request}
        if NCCL_TRACE_HANDLER in torch_c10d._get_handler_names():
            handlers[COLLECTIVES_HANDLER] = partial(run_handler_on_device, torch_c10d._get_handler(NCCL_TRACE_HANDLER))
        for name, handler in handlers.items():
            # torch lets go of it after the end of Python, and would crash if nobody else had it.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(handler))
            torch_c10d._register_handler(name, handler)
    with suppress_stderr():
        return torch_c10d._WorkerServer(path)


def enable_flight_recorder(dump: Callable[[], object] | None) -> None:
    """Have the Flight Recorder remember the newest collectives. ``dump`` reads what it remembers of gloo; it is None if
    this torch remembers only what NCCL does.

    The recorder reads the size of its memory when it is first used. That of gloo is used now: on a CPU, a configuration
    may have turned it off with ``comm.trace_buf_size``, which is for NCCL."""
    if not os.environ.keys() & {*BUFFER_SIZE_VARIABLES}:
        os.environ[BUFFER_SIZE_VARIABLES[0] if dump else BUFFER_SIZE_VARIABLES[1]] = str(FLIGHT_RECORDER_SIZE)
    if dump:
        dump()


@contextlib.contextmanager
def suppress_stderr() -> Iterator[None]:
    """Drop what C++ writes to the log: that it listens, and that it does not any more."""
    usual = os.dup(2)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 2)
    try:
        yield
    finally:
        os.dup2(usual, 2)
        os.close(usual)
        os.close(nowhere)


def set_thread_device() -> None:
    """Have this thread use the GPU of its rank. Each new one begins with GPU 0, and would take memory there."""
    import torch

    if torch.accelerator.is_available():  # a script may show each rank its own GPU only
        torch.accelerator.set_device_index(int(os.environ.get("LOCAL_RANK", 0)) % torch.accelerator.device_count())


def run_handler_on_device(write: Callable[[Any, Any], object], request: Any, response: Any) -> None:
    """Answer as a handler of torch does that asks the GPU."""
    set_thread_device()
    write(request, response)


def handle_profile_request(request: Any, response: Any) -> None:
    """Note for some seconds what all threads and the GPU do, in a file that Perfetto opens."""
    from torch.profiler import _ExperimentalConfig, profile

    set_thread_device()
    seconds = float(request.get_param("seconds"))
    path = request.get_param("path")
    with profile(experimental_config=_ExperimentalConfig(profile_all_threads=True)) as notes:
        time.sleep(seconds)

    # torch takes line breaks and backslashes out of a path. So it gets one that has none.
    folder = os.open(os.path.dirname(path), os.O_RDONLY)
    notes.export_chrome_trace(f"/proc/self/fd/{folder}/{os.path.basename(path)}")
    os.close(folder)
    response.set_content(path, "text/plain")
    response.set_status(200)
