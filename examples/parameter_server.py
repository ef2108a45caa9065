"""A minimal parameter server that holds the weights while workers join and leave.

torchft's ``ParameterServer`` gives each worker a separate two-member process group, so a worker that dies does not
affect the others. No lighthouse or replica groups are needed. Run the processes directly or as separate jobs:

    python examples/parameter_server.py serve --port 29700
    python examples/parameter_server.py work http://SERVER:29700/new_session    # any number, any time

Workers use a GPU if one is available; give each its own with CUDA_VISIBLE_DEVICES. Weights are sent over TCP (gloo), so
the server needs no GPU and detects a lost worker immediately. NCCL would not report a gradient that never arrived, and
the server would apply whatever was in the buffer.
"""

import argparse
import os
import threading
import time

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torchft import ProcessGroupGloo
from torchft.parameter_server import ParameterServer
from torchft.process_group import ProcessGroup

SERVER, WORKER = 0, 1  # ranks in a session
DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")  # used by workers
#: Seconds that the server waits for workers to receive the final weights.
SHUTDOWN_SECONDS = 30.0


def new_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 1))


class Server(ParameterServer):
    def __init__(self, port: int, updates: int) -> None:
        self.weights = parameters_to_vector(new_model().parameters()).detach()
        self.optimizer = torch.optim.Adam([self.weights], lr=1e-3)
        self.remaining = updates
        self.sessions = self.lost = 0
        self.changed = threading.Condition()
        super().__init__(port)

    @classmethod
    def new_process_group(cls) -> ProcessGroup:
        return ProcessGroupGloo()

    def forward(self, session_id: str, pg: ProcessGroup) -> None:
        """Serve one worker, in a separate thread, until all updates are done or the worker is lost.

        Afterwards, torchft's HTTP handler logs ``I/O operation on closed file``, which is harmless.
        """
        with self.changed:
            self.sessions += 1
        try:
            while self._serve_update(pg):
                pass
        except Exception as error:
            print(f"lost a worker: {error!s:.90}")
            self.lost += 1
        # Free the group in this thread. Freeing it during interpreter shutdown would crash the server.
        pg.abort(errored=False)
        with self.changed:
            self.sessions -= 1
            self.changed.notify_all()

    def _serve_update(self, pg: ProcessGroup) -> bool:
        """Send the weights and a continue flag, then apply the worker's gradient. Return False when finished."""
        with self.changed:
            more = self.remaining > 0
            weights = torch.cat([self.weights, self.weights.new_tensor([float(more)])])
        pg.broadcast_one(weights, root=SERVER).wait()
        if not more:
            return False
        gradient = torch.empty_like(self.weights)
        pg.broadcast_one(gradient, root=WORKER).wait()
        with self.changed:
            if self.remaining > 0:
                self.weights.grad = gradient
                self.optimizer.step()
                self.remaining -= 1
                self.changed.notify_all()
        return True


def serve(port: int, updates: int) -> None:
    server = Server(port, updates)
    print(f"serving at {server.address()}")
    with server.changed:
        server.changed.wait_for(lambda: not server.remaining)
        server.changed.wait_for(lambda: not server.sessions, SHUTDOWN_SECONDS)
    print(f"done: {updates} updates, {server.lost} workers lost", flush=True)
    # The session of a dead worker may still be blocked in its process group, which sometimes turns a normal exit into
    # SIGABRT.
    os._exit(0)


def work(address: str) -> None:
    pg, model = Server.new_session(address), new_model()
    weights = torch.cat([parameters_to_vector(model.parameters()).detach(), torch.ones(1)])
    model.to(DEVICE)
    generator, steps, since = torch.Generator().manual_seed(os.getpid()), 0, time.monotonic()
    while True:
        pg.broadcast_one(weights, root=SERVER).wait()
        if not weights[-1]:
            break
        vector_to_parameters(weights[:-1].to(DEVICE), model.parameters())
        values = torch.randn(32, 16, generator=generator).to(DEVICE)
        loss = nn.functional.mse_loss(model(values), values.sin().sum(dim=1, keepdim=True))
        gradient = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters()))).cpu()
        pg.broadcast_one(gradient, root=WORKER).wait()
        steps += 1
        if steps % 100 == 0:
            print(f"step {steps} loss {loss.item():.4f}")
    print(f"done after {steps} steps, {time.monotonic() - since:.1f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    roles = parser.add_subparsers(dest="role", required=True)
    serving = roles.add_parser("serve")
    serving.add_argument("--port", type=int, default=29700)
    serving.add_argument("--updates", type=int, default=10_000, help="total number of gradient updates")
    roles.add_parser("work").add_argument("address")
    arguments = parser.parse_args()
    if arguments.role == "serve":
        serve(arguments.port, arguments.updates)
    else:
        work(arguments.address)
