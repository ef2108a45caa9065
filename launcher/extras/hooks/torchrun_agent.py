"""Hook for ``torchrun`` and for launchers built on it, such as ``accelerate launch``.

torchrun performs the rendezvous, starts this node's ranks and reports their failures. Its own restarts are disabled,
except under `launcher run`, because the launcher decides when and where the ranks restart.
"""

from __future__ import annotations

import functools
import json
import os
import signal
import sys
import time
from collections.abc import Mapping
from typing import Any, Final

from launcher.common.network import free_port
from launcher.common.protocol.exit_causes import Cause
from launcher.extras.hooks.atomic_write import write_json
from launcher.extras.hooks.hook_config import HookConfig, read_hook_config
from launcher.extras.hooks.rank_records import node_name
from launcher.extras.hooks.script_log import abort_rank

#: Key in `HookConfig` that marks a standby torchrun, which does its imports before it is needed.
STANDBY_VARIABLE: Final = "TFT_WAITS"
#: Exit code of torchrun after a rank fails.
FAILURE_EXIT_CODE = 1
#: Interval at which torchrun polls its ranks. Older versions default to 5 s.
MONITOR_INTERVAL_SECONDS = 0.1
#: If a second torchrun on a node fails within this time, its failure is attributed to the first.
FOLLOW_ON_FAILURE_SECONDS = 10.0
#: Variables that torchrun or deepspeed sets for a rank. RANK is not usable, because NVIDIA's images set it for every
#: process, including torchrun.
RANK_VARIABLES = {"LOCAL_WORLD_SIZE", "LOCAL_SIZE"}
#: Wrapper that a torchrun without hooks runs instead of its own interpreter. It loads the hooks into the ranks.
PYTHON_WRAPPER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "site", "python")


def is_in_rank() -> bool:
    """Return True in a rank of torchrun or deepspeed, and in its descendants."""
    return not RANK_VARIABLES.isdisjoint(os.environ)


def create() -> TorchrunHook:
    return TorchrunHook(read_hook_config())


class TorchrunHook:
    """Wraps torchrun's agent to configure its rendezvous, support standby starts and record failed ranks."""

    def __init__(self, env: HookConfig) -> None:
        self._env = env

    def on_import(self, module: Any) -> None:
        """Wrap ``launch_agent`` in `torch.distributed.launcher.api`."""
        if is_in_rank():
            return  # Leave a torchrun that was started by a rank unchanged.
        original = module.launch_agent

        @functools.wraps(original)
        def launch(config: Any, entrypoint: Any, args: Any, *extra: Any, **kwargs: Any) -> Any:
            flags = self._wait_for_start() if STANDBY_VARIABLE in self._env else []
            self._override_launch_config(config)
            if entrypoint == PYTHON_WRAPPER:
                entrypoint = sys.executable
                del os.environ["PYTHON_EXEC"]
            try:
                return original(config, entrypoint, [*args, *flags], *extra, **kwargs)
            except module.ChildFailedError as error:
                self._write_failures(error.failures)
                print(error, file=sys.stderr, flush=True)
                os._exit(FAILURE_EXIT_CODE)  # A normal shutdown takes seconds and would delay the restart.

        module.launch_agent = launch

    def _wait_for_start(self) -> list[str]:
        """Block until the launcher activates this standby, and return extra script flags.

        The process then adopts the environment and the log file that the launcher sent. It exits if the launcher closes
        stdin instead. See `launcher/extras/own_command/processes/standby_torchrun.py`.
        """
        line = sys.stdin.readline()
        if not line:
            os._exit(0)  # The launcher no longer needs this standby.
        message = json.loads(line)
        os.environ.update(message["env"])
        self._env = read_hook_config()

        log = os.open(message["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        devnull = os.open(os.devnull, os.O_RDONLY)
        for stream, file in enumerate((devnull, log, log)):
            os.dup2(file, stream)
        return list(message["flags"])

    def _override_launch_config(self, config: Any) -> None:
        """Override torchrun's rendezvous and node count, and disable its own restarts.

        An address in the user's command may refer to the login node. The process exits if the command requires more
        nodes than the run has.
        """
        endpoint = self._env["TFT_MASTER"]
        if not endpoint:  # `launcher run` keeps the user's configuration.
            return
        nodes, node = int(self._env["TFT_NODES"]), int(self._env["TFT_NODE"])
        if nodes == 1 < config.max_nodes:  # srun in a job script may have started a torchrun on each node
            nodes, node = int(os.environ.get("SLURM_STEP_NUM_NODES", 1)), int(os.environ.get("SLURM_NODEID", 0))
            if nodes < int(os.environ.get("SLURM_JOB_NUM_NODES", 1)):  # The step may not include the first node.
                endpoint = config.rdzv_endpoint
        if config.min_nodes > nodes:
            self._write_failures({})
            advice = f"resubmit with `--nodes-per-replica {config.min_nodes}` before the command"
            problem = f"torchrun requires {config.min_nodes} nodes, but this run has {nodes}; {advice}"
            abort_rank(problem, Cause.ARGUMENTS, {"RANK": "0", **self._env})
        config.min_nodes = config.max_nodes = nodes
        config.rdzv_backend = "static"
        # Use a free port on a single node, because a script may run several torchruns there.
        config.rdzv_endpoint = endpoint if nodes > 1 else f"localhost:{free_port()}"
        config.rdzv_configs["rank"] = node if nodes > 1 else 0
        config.max_restarts = 0
        config.monitor_interval = min(config.monitor_interval, MONITOR_INTERVAL_SECONDS)

    def _write_failures(self, failures: Mapping[int, Any]) -> None:
        """Write the exits of the failed ranks to this node's ``.failed`` file for the launcher.

        Ranks that died of SIGTERM are omitted if any other rank failed, because torchrun terminates the remaining ranks
        after the first failure.
        """
        primary = {rank: failure for rank, failure in failures.items() if failure.exitcode != -signal.SIGTERM}
        exits = {
            rank: (failure.timestamp, failure.pid, failure.exitcode) for rank, failure in (primary or failures).items()
        }
        node = node_name(self._env)  # Under srun, the torchrun of each node writes its own file.
        suffix = "" if node == self._env.get("TFT_HOST", "") else f".{node}"
        path = f"{self._env['TFT_RANKS']}/node-{self._env['TFT_NODE']}{suffix}.failed"
        if os.path.exists(path) and time.time() - os.path.getmtime(path) < FOLLOW_ON_FAILURE_SECONDS:
            return  # Another torchrun on this node failed first.
        write_json(path, exits)
