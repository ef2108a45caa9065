"""Save the full state to last.pt, the best weights to best.pt, and the final weights to model.pt.

    python saves.py FOLDER [kill|crash|forget]

With ``kill``, the first attempt is killed during its second write of last.pt. With ``crash``, it raises an exception
after that write. ``forget`` is like ``crash``, but no attempt loads a checkpoint.
"""

import hashlib
import os
import signal
import sys
import time

import before_torch  # noqa: F401
import torch

folder, failure = sys.argv[1], [*sys.argv[2:], ""][0]
is_first_attempt = not os.path.exists(f"{folder}/began")
stop_requests = []
signal.signal(signal.SIGTERM, lambda *_: stop_requests.append(True))


class KillsWhenPickled:
    def __reduce__(self):
        os.kill(os.getpid(), signal.SIGKILL)


model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
first_step = 1
if os.path.exists(f"{folder}/last.pt") and failure != "forget":
    saved = torch.load(f"{folder}/last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["step"] + 1
with open(f"{folder}/began", "a") as first_steps:
    print(first_step, file=first_steps)

for step in range(first_step, 16 if failure else 2000):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    time.sleep(0.1)
    if step in (3, 8):
        torch.save(model.state_dict(), f"{folder}/best.pt")
    if step % 5 == 0 or stop_requests:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        if step == 10 and is_first_attempt and failure == "kill":
            state["more"] = KillsWhenPickled()
        torch.save(state, f"{folder}/last.pt")
        if step == 10 and is_first_attempt and failure in ("crash", "forget"):
            raise ValueError("no such metric")
    if stop_requests:
        with open(f"{folder}/last.pt", "rb") as last, open(f"{folder}/digest", "w") as digest:
            digest.write(hashlib.sha256(last.read()).hexdigest())
        sys.exit(0)
torch.save(model.state_dict(), f"{folder}/model.pt")
