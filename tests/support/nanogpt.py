"""Follow a run of the nanoGPT-like test trainer."""

from __future__ import annotations

import json

from launcher.run.directory import RunDir
from tests.support.paths import REPOSITORY

NANOGPT_SCRIPT = REPOSITORY / "tests" / "trainers" / "like_nanogpt.py"


class AttemptHistory:
    """The nodes, steps and exits of each attempt of a run."""

    def __init__(self, run: RunDir) -> None:
        events = [json.loads(line) for line in run.events(0).read_text().splitlines()] if run.events(0).exists() else []
        launches = [event for event in events if event["kind"] == "launch"]
        self.nodes = {event["attempt"]: event["nodes"] for event in launches}
        self.steps = {
            number: [event["step"] for event in events if event["kind"] == "commit" and event["attempt"] == number]
            for number in self.nodes
        }
        self.latest_nodes = launches[-1]["nodes"] if launches else []
        self.next_actions = [event["next"] for event in events if event["kind"] == "exit"]
        """The action that followed each exit."""
