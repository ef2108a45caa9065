"""Follow a run of the nanoGPT-like test trainer."""

from __future__ import annotations

import json

from launcher.run import RunDir
from tests.support.paths import REPOSITORY

SCRIPT = REPOSITORY / "tests" / "trainers" / "like_nanogpt.py"


class Trained:
    """What a run has done in each of its starts."""

    def __init__(self, run: RunDir) -> None:
        events = [json.loads(line) for line in run.events(0).read_text().splitlines()] if run.events(0).exists() else []
        launches = [event for event in events if event["kind"] == "launch"]
        self.nodes = {event["attempt"]: event["nodes"] for event in launches}
        self.steps = {
            number: [event["step"] for event in events if event["kind"] == "commit" and event["attempt"] == number]
            for number in self.nodes
        }
        self.newest_nodes = launches[-1]["nodes"] if launches else []
        self.next = [event["next"] for event in events if event["kind"] == "exit"]
        """What followed each of them."""
