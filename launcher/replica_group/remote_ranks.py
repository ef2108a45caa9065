"""The ranks that srun starts: on the further nodes of a replica group, and on all of its nodes if it trains in an
image.

The launcher runs on the first node, and outside the image. srun starts `Here`, which does there what the launcher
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

from launcher.common.endings import Cause, Ending
from launcher.common.files import is_there, replace
from launcher.common.launcher_log import note
from launcher.common.system import wait_until
from launcher.node import gpus, start_check
from launcher.node.image import LOAD_SECONDS
from launcher.node.ranks import GONE_SECONDS, WATCH_EVERY, Ranks
from launcher.node.slurm_step import ANSWER, Step, lines
from launcher.node.start import Start
from launcher.own_command.running_command import ranks_of
from launcher.recovery.failures import Failure
from launcher.recovery.hangs.blamed_rank import SILENT, Rank
from launcher.recovery.hangs.rank_stacks import WRITE_FACTOR, WRITE_SECONDS
from launcher.slurm import UNREACHABLE

#: Seconds for srun to start something on another node, including that node's Prolog.
PART_SECONDS = 900.0
#: Exit code with which a command says that it was called wrongly, or that the image lacks something.
MISTAKE = 2
#: Seconds for another node to say what its ranks do.
LOOK_SECONDS = 4.0
#: What nodes tell each other, as JSON.
FAILURES, RANKS = TypeAdapter(list[Failure]), TypeAdapter(list[Rank])


class RemoteRanks:
    """The ranks of one node of the group. srun stands between the launcher and them."""

    def __init__(self, start: Start) -> None:
        self._start = start
        self._step = Step.of(start)
        self._began = time.monotonic()
        self._has_begun = False
        """Whether the node is known to have started its ranks."""
        self._step.begin(start)

    def failures(self, seconds: float = 0.0) -> list[Failure] | None:
        """As `Ranks.failures`. Only for the first node it waits."""
        ended = self._step.wait_for_end(seconds if self._start.node == 0 else 0.0)
        code = self._step.code
        if not ended and code is None and not self._is_overdue():
            return None

        node = self._start.nodes[self._start.node]
        told = part_file(self._start)
        if not is_there(told):
            return [self._not_started(node, code)]
        found = FAILURES.validate_json(told.read_bytes())
        if found or ended:
            return found
        return [Failure(reason=f"the ranks on {node} were killed", killed=True, node=node)]

    def wait_until_reached(self) -> None:
        """Wait until srun has reached the node, has exited, or has timed out."""
        remaining = self._began + PART_SECONDS - time.monotonic()
        wait_until(lambda: self._step.code is not None or is_there(part_file(self._start)), remaining, WATCH_EVERY)

    def _is_overdue(self) -> bool:
        """Whether srun should have reached the node long ago, and has not."""
        patience = LOAD_SECONDS if self._start.image else PART_SECONDS
        if self._has_begun or time.monotonic() - self._began <= patience:
            return False
        self._has_begun = is_there(part_file(self._start))
        return not self._has_begun

    def _not_started(self, name: str, code: int | None) -> Failure:
        """Why there are no ranks on a node."""
        problem = self._step.problem()
        why = f"{name} did not start its ranks{problem and f': {problem}'}"
        if code == MISTAKE and problem:
            return Failure(reason=why, ending=Ending(error=problem), t=time.time(), node=name)
        if any(sign in problem for sign in UNREACHABLE):  # Slurm is away for a moment, and the node is not to blame
            return Failure(reason=why, t=time.time(), killed=True, node=name)
        return Failure.unfit(why, node=name)

    def leave(self) -> None:
        """As `Ranks.leave`."""
        self._step.tell({"do": "leave"})

    def look(self, *, with_stacks: bool = True, is_last: bool = False) -> list[Rank]:
        """As `Ranks.look`."""
        start = self._start
        has_ended = self._step.wait_for_end(0.0)
        if self._step.code is None and not has_ended:
            question = {"do": "look", "with_stacks": with_stacks, "is_last": is_last}
            answer = self._step.ask(question, LOOK_SECONDS)
            if answer is not None:
                return RANKS.validate_python(answer)
        told = last_look(start)
        if is_there(told):  # it has ended, perhaps only now
            return RANKS.validate_json(told.read_bytes())
        if self._step.code is not None or has_ended or not is_there(part_file(start)):
            return []

        node = start.nodes[start.node]
        return [Rank(rank=start.first_rank + gpu, node=node, gpu=gpu, trouble=SILENT) for gpu in range(start.ranks)]

    def profile(self, number: int, seconds: float, path: str) -> str | None:
        """As `Ranks.profile`."""
        question = {"do": "profile", "rank": number, "seconds": seconds, "path": path}
        answer: str | None = self._step.ask(question, WRITE_FACTOR * seconds + WRITE_SECONDS)
        return answer

    def kill(self) -> None:
        self._step.tell({"do": "kill"})

    def wait(self) -> None:
        """Wait until killed ranks are gone; not for long if the node does not answer."""
        if not self._step.wait_for_end(GONE_SECONDS):
            if self._step.code is None:  # Slurm may notice only minutes later that the node is lost
                Step.left_out.add(self._start.nodes[self._start.node])
            self._step.close()


# -- on the other node ---------------------------------------------------------------------------


def part_file(start: Start) -> Path:
    """What another node writes for the first one: why its ranks have failed."""
    return Path(start.folder, f"node-{start.node}.json")


def last_look(start: Start) -> Path:
    """What another node writes for the first one: what its ranks did when it ended them, if it may be because of a
    hang."""
    return Path(start.folder, f"node-{start.node}.ranks.json")


class Here:
    """The ranks of this node, for the launcher on another one: started again and again, until its srun ends."""

    def __init__(self) -> None:
        self._starts = queue.SimpleQueue[Mapping[str, Any]]()
        self._ranks: Ranks | None = None
        """Ranks that run."""
        self._must_end = False
        """Whether the newest ones are to end, perhaps before they run."""

    def run(self) -> None:
        """Start ranks when the launcher says so."""
        # Slurm sends SIGTERM to each node of a job. The ranks finish their step: those of the first node, which are
        # told to leave, decide for all.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        threading.Thread(target=self._obey, daemon=True).start()
        while True:
            self._run_once(self._starts.get())

    def _run_once(self, told: Mapping[str, Any]) -> None:
        words = told["start"]
        env = {name: text for name, text in {**os.environ, **words["env"]}.items() if text is not None}
        start = Start(**{**words, "env": env})
        replace(part_file(start), "[]")
        self._await_all_nodes(start)
        failures = self._train(start)
        replace(part_file(start), FAILURES.dump_json(failures).decode())
        answer(told, None)

    def _await_all_nodes(self, start: Start) -> None:
        """Wait until srun has reached every node. A Prolog or an image download can outlast the rendezvous timeout."""
        first, seconds = (0, LOAD_SECONDS) if start.image else (1, PART_SECONDS)
        files = [part_file(start.on(node)) for node in range(first, len(start.nodes))]
        wait_until(lambda: self._must_end or all(map(is_there, files)), seconds, every=0.5)

    def _train(self, start: Start) -> list[Failure]:
        """Run the ranks of this node to their end; returns why they have failed."""
        env = start.env
        is_first = start.node == 0
        # A command of the user's own does not know REPLICA_GROUP_ID.
        replica = env.get("TFT_REPLICA") or env["REPLICA_GROUP_ID"]
        who: dict[str, Any] = {"replica": int(replica), "attempt": int(env["TFT_ATTEMPT"])}
        tell = partial(note, Path(env["TFT_EVENTS"]), host=start.nodes[start.node], **who)

        if start.image and is_first:
            tell(kind="busy", what="")  # the image is loaded
        if not is_first:  # the launcher has checked its own node, and samples its GPUs
            problem = start_check.problem(env["TFT_DEVICE"], start.ranks, is_image=bool(start.image))
            if problem:
                return [Failure.unfit(problem, node=start.name)]

        ranks = ranks_of(start)
        ranks.fork()
        self._ranks = ranks
        with contextlib.nullcontext() if is_first else gpus.sampled(env["TFT_DEVICE"], tell):
            while (failures := ranks.failures(WATCH_EVERY)) is None and not self._must_end:
                pass

        # Ranks that only lost their connections may have lost them to one that gave up, perhaps on another node.
        if any(failure.ending.cause is Cause.HANG or failure.may_follow for failure in failures or ()):
            with contextlib.suppress(Exception):  # another torch may answer in other words: the failures count
                replace(last_look(start), RANKS.dump_json(ranks.look(is_last=True)).decode())
        self._ranks = None
        ranks.kill()
        ranks.wait()
        return failures or []

    def _obey(self) -> None:
        """Do what the launcher says, until its srun ends. Then the ranks end, too."""
        for line in lines(0):
            told = json.loads(line)
            if told["do"] == "start":
                self._must_end = False
                self._starts.put(told)
            elif told["do"] == "kill":
                self._must_end = True
            else:
                threading.Thread(target=self._answer, args=(told,), daemon=True).start()
        if ranks := self._ranks:
            ranks.kill()
            ranks.wait()
        os._exit(1)

    def _answer(self, question: Mapping[str, Any]) -> None:
        """Answer one question of the launcher."""
        ranks = self._ranks
        if question["do"] == "leave":
            if ranks:
                ranks.leave()
        elif question["do"] == "profile":
            answer(question, ranks and ranks.profile(question["rank"], question["seconds"], question["path"]))
        else:
            found = ranks.look(with_stacks=question["with_stacks"], is_last=question["is_last"]) if ranks else []
            answer(question, RANKS.dump_python(found, mode="json"))


def answer(question: Mapping[str, Any], found: Any) -> None:
    told = json.dumps({"number": question["number"], "answer": found}).encode()
    sys.stdout.buffer.write(ANSWER + told + b"\n")
    sys.stdout.buffer.flush()
