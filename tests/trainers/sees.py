"""Write a rank's process environment to a JSON file: ``sees.py FOLDER``."""

import json
import os
import signal
import sys

folder = sys.argv[1]
process_state = {
    "variables": dict(os.environ),
    "arguments": sys.argv,
    "path": sys.path,
    "folder": os.getcwd(),
    "file": __file__,
    "name": __name__,
    "program": sys.executable,
    "flags": str(sys.flags),
    "group": os.getpgrp() == os.getpid(),
    "session": os.getsid(0) == os.getpid(),
    "signals": {each.name: str(signal.getsignal(each)) for each in signal.Signals},
    "modules": sorted(sys.modules),
    "processors": len(os.sched_getaffinity(0)),
}
with open(f"{folder}/{os.environ.get('RANK', 'alone')}.json", "w") as file:
    json.dump(process_state, file)
print("seen", os.environ.get("RANK"))
