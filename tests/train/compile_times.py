"""A custom import that appends the start and end time of each compilation to the file ``$COMPILE_TIMES``."""

import os
import time

import torch._dynamo


def note_time(*_):
    with open(os.environ["COMPILE_TIMES"], "a") as file:
        print(time.time(), file=file)


torch._dynamo.on_compile_start(note_time)
torch._dynamo.on_compile_end(note_time)
