"""Signals that a test schedules for its ranks. The file ``hit.25.1.9`` in the checkpoint directory makes rank 1 send
itself signal 9 at step 25, once.
"""

import glob
import os


def send_scheduled_signals(folder: str, step: int, rank: int) -> None:
    for trigger in glob.glob(f"{folder}/hit.{step}.{rank}.*"):
        os.remove(trigger)
        os.kill(os.getpid(), int(trigger.rsplit(".", 1)[1]))
