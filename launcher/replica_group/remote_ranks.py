"""The ranks that srun starts: on the further nodes of a replica group, and on all of its nodes if it trains in an
image.

The launcher runs on the first node, and outside the image. srun starts `NodeAgent`, which does there what the launcher
otherwise does on its own node. `launcher.node.slurm_step` is what they talk through.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from launcher.common.exit_causes import Cause, ExitInfo
from launcher.common.files import exists_in_listing, write_atomic
from launcher.common.launcher_log import record_event
from launcher.common.system import wait_until
from launcher.node import gpus, health_check
from launcher.node.image import LOAD_TIMEOUT_SECONDS
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import EXIT_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS, Ranks
from launcher.node.slurm_step import RESPONSE_PREFIX, SlurmStep, read_pipe_lines
from launcher.own_command.command_process import create_node_ranks
from launcher.recovery.failures import Failure
from launcher.recovery.hangs.blamed_rank import UNRESPONSIVE, RankSnapshot
from launcher.recovery.hangs.rank_stacks import PROFILE_TIMEOUT_BASE_SECONDS, PROFILE_TIMEOUT_FACTOR
from launcher.slurm import UNREACHABLE_MESSAGES

#: Seconds for srun to start something on another node, including that node's Prolog.
NODE_START_TIMEOUT_SECONDS = 900.0
#: Exit code with which a command says that it was called wrongly, or that the image lacks something.
USAGE_EXIT_CODE = 2
#: Seconds for another node to say what its ranks do.
INSPECT_TIMEOUT_SECONDS = 4.0
#: What nodes tell each other, as JSON.
FAILURES_ADAPTER, RANKS_ADAPTER = TypeAdapter(list[Failure]), TypeAdapter(list[RankSnapshot])


class RemoteRanks:
    """The ranks of one node of the group. srun stands between the launcher and them."""

    def __init__(self, start: LaunchSpec) -> None:
        self._spec = start
        self._step = SlurmStep.get_or_start(start)
        self._started_at = time.monotonic()
        self._has_started = False
        """Whether the node is known to have started its ranks."""
        self._step.start_ranks(start)

    def failures(self, seconds: float = 0.0) -> list[Failure] | None:
        """As `Ranks.failures`. Only for the first node it waits."""
        ended = self._step.wait_for_ranks(seconds if self._spec.node == 0 else 0.0)
        code = self._step.returncode
        if not ended and code is None and not self._is_overdue():
            return None

        node = self._spec.nodes[self._spec.node]
        told = node_failures_path(self._spec)
        if not exists_in_listing(told):
            return [self._startup_failure(node, code)]
        found = FAILURES_ADAPTER.validate_json(told.read_bytes())
        if found or ended:
            return found
        return [Failure(reason=f"the ranks on {node} were killed", killed=True, node=node)]

    def wait_until_reached(self) -> None:
        """Wait until srun has reached the node, has exited, or has timed out."""
        remaining = self._started_at + NODE_START_TIMEOUT_SECONDS - time.monotonic()
        wait_until(
            lambda: self._step.returncode is not None or exists_in_listing(node_failures_path(self._spec)),
            remaining,
            POLL_INTERVAL_SECONDS,
        )

    def _is_overdue(self) -> bool:
        """Whether srun should have reached the node long ago, and has not."""
        patience = LOAD_TIMEOUT_SECONDS if self._spec.image else NODE_START_TIMEOUT_SECONDS
        if self._has_started or time.monotonic() - self._started_at <= patience:
            return False
        self._has_started = exists_in_listing(node_failures_path(self._spec))
        return not self._has_started

    def _startup_failure(self, name: str, code: int | None) -> Failure:
        """Why there are no ranks on a node."""
        problem = self._step.first_error()
        why = f"{name} did not start its ranks{problem and f': {problem}'}"
        if code == USAGE_EXIT_CODE and problem:
            return Failure(reason=why, ending=ExitInfo(error=problem), t=time.time(), node=name)
        if any(
            sign in problem for sign in UNREACHABLE_MESSAGES
        ):  # Slurm is away for a moment, and the node is not to blame
            return Failure(reason=why, t=time.time(), killed=True, node=name)
        return Failure.unhealthy_node(why, node=name)

    def leave(self) -> None:
        """As `Ranks.leave`."""
        self._step.send({"do": "leave"})

    def inspect_ranks(self, *, with_stacks: bool = True, is_last: bool = False) -> list[RankSnapshot]:
        """As `Ranks.inspect_ranks`."""
        start = self._spec
        has_ended = self._step.wait_for_ranks(0.0)
        if self._step.returncode is None and not has_ended:
            question = {"do": "look", "with_stacks": with_stacks, "is_last": is_last}
            answer = self._step.request(question, INSPECT_TIMEOUT_SECONDS)
            if answer is not None:
                return RANKS_ADAPTER.validate_python(answer)
        told = final_inspection_path(start)
        if exists_in_listing(told):  # it has ended, perhaps only now
            return RANKS_ADAPTER.validate_json(told.read_bytes())
        if self._step.returncode is not None or has_ended or not exists_in_listing(node_failures_path(start)):
            return []

        node = start.nodes[start.node]
        return [
            RankSnapshot(rank=start.first_rank + gpu, node=node, gpu=gpu, trouble=UNRESPONSIVE)
            for gpu in range(start.ranks)
        ]

    def profile(self, number: int, seconds: float, path: str) -> str | None:
        """As `Ranks.profile`."""
        question = {"do": "profile", "rank": number, "seconds": seconds, "path": path}
        answer: str | None = self._step.request(
            question, PROFILE_TIMEOUT_FACTOR * seconds + PROFILE_TIMEOUT_BASE_SECONDS
        )
        return answer

    def abort(self) -> None:
        self._step.send({"do": "kill"})

    def wait(self) -> None:
        """Wait until killed ranks are gone; not for long if the node does not answer."""
        if not self._step.wait_for_ranks(EXIT_TIMEOUT_SECONDS):
            if self._step.returncode is None:  # Slurm may notice only minutes later that the node is lost
                SlurmStep.excluded_nodes.add(self._spec.nodes[self._spec.node])
            self._step.close()


# -- on the other node ---------------------------------------------------------------------------


def node_failures_path(start: LaunchSpec) -> Path:
    """What another node writes for the first one: why its ranks have failed."""
    return Path(start.folder, f"node-{start.node}.json")


def final_inspection_path(start: LaunchSpec) -> Path:
    """What another node writes for the first one: what its ranks did when it ended them, if it may be because of a
    hang."""
    return Path(start.folder, f"node-{start.node}.ranks.json")


class NodeAgent:
    """The ranks of this node, for the launcher on another one: started again and again, until its srun ends."""

    def __init__(self) -> None:
        self._start_requests = queue.SimpleQueue[Mapping[str, Any]]()
        self._ranks: Ranks | None = None
        """Ranks that run."""
        self._kill_requested = False
        """Whether the newest ones are to end, perhaps before they run."""

    def run(self) -> None:
        """Start ranks when the launcher says so."""
        # Slurm sends SIGTERM to each node of a job. The ranks finish their step: those of the first node, which are
        # told to leave, decide for all.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        threading.Thread(target=self._read_requests, daemon=True).start()
        while True:
            self._run_attempt(self._start_requests.get())

    def _run_attempt(self, told: Mapping[str, Any]) -> None:
        words = told["start"]
        env = {name: text for name, text in {**os.environ, **words["env"]}.items() if text is not None}
        start = LaunchSpec(**{**words, "env": env})
        write_atomic(node_failures_path(start), "[]")
        self._await_all_nodes(start)
        failures = self._run_ranks(start)
        write_atomic(node_failures_path(start), FAILURES_ADAPTER.dump_json(failures).decode())
        send_response(told, None)

    def _await_all_nodes(self, start: LaunchSpec) -> None:
        """Wait until srun has reached every node. A Prolog or an image download can outlast the rendezvous timeout."""
        first, seconds = (0, LOAD_TIMEOUT_SECONDS) if start.image else (1, NODE_START_TIMEOUT_SECONDS)
        files = [node_failures_path(start.for_node(node)) for node in range(first, len(start.nodes))]
        wait_until(lambda: self._kill_requested or all(map(exists_in_listing, files)), seconds, interval=0.5)

    def _run_ranks(self, start: LaunchSpec) -> list[Failure]:
        """Run the ranks of this node to their end; returns why they have failed."""
        env = start.env
        is_first = start.node == 0
        # A command of the user's own does not know REPLICA_GROUP_ID.
        replica = env.get("TFT_REPLICA") or env["REPLICA_GROUP_ID"]
        who: dict[str, Any] = {"replica": int(replica), "attempt": int(env["TFT_ATTEMPT"])}
        tell = partial(record_event, Path(env["TFT_EVENTS"]), host=start.nodes[start.node], **who)

        if start.image and is_first:
            tell(kind="busy", what="")  # the image is loaded
        if not is_first:  # the launcher has checked its own node, and samples its GPUs
            problem = health_check.check_node(env["TFT_DEVICE"], start.ranks, skip_script=bool(start.image))
            if problem:
                return [Failure.unhealthy_node(problem, node=start.name)]

        ranks = create_node_ranks(start)
        ranks.fork()
        self._ranks = ranks
        with contextlib.nullcontext() if is_first else gpus.sample_in_background(env["TFT_DEVICE"], tell):
            while (failures := ranks.failures(POLL_INTERVAL_SECONDS)) is None and not self._kill_requested:
                pass

        # Ranks that only lost their connections may have lost them to one that gave up, perhaps on another node.
        if any(failure.ending.cause is Cause.HANG or failure.may_be_secondary for failure in failures or ()):
            with contextlib.suppress(Exception):  # another torch may answer in other words: the failures count
                write_atomic(
                    final_inspection_path(start), RANKS_ADAPTER.dump_json(ranks.inspect_ranks(is_last=True)).decode()
                )
        self._ranks = None
        ranks.abort()
        ranks.wait()
        return failures or []

    def _read_requests(self) -> None:
        """Do what the launcher says, until its srun ends. Then the ranks end, too."""
        for line in read_pipe_lines(0):
            told = json.loads(line)
            if told["do"] == "start":
                self._kill_requested = False
                self._start_requests.put(told)
            elif told["do"] == "kill":
                self._kill_requested = True
            else:
                threading.Thread(target=self._handle_request, args=(told,), daemon=True).start()
        if ranks := self._ranks:
            ranks.abort()
            ranks.wait()
        os._exit(1)

    def _handle_request(self, question: Mapping[str, Any]) -> None:
        """Answer one question of the launcher."""
        ranks = self._ranks
        if question["do"] == "leave":
            if ranks:
                ranks.leave()
        elif question["do"] == "profile":
            send_response(question, ranks and ranks.profile(question["rank"], question["seconds"], question["path"]))
        else:
            found = (
                ranks.inspect_ranks(with_stacks=question["with_stacks"], is_last=question["is_last"]) if ranks else []
            )
            send_response(question, RANKS_ADAPTER.dump_python(found, mode="json"))


def send_response(question: Mapping[str, Any], found: Any) -> None:
    told = json.dumps({"number": question["number"], "answer": found}).encode()
    sys.stdout.buffer.write(RESPONSE_PREFIX + told + b"\n")
    sys.stdout.buffer.flush()
