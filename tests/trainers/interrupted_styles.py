"""Scripts that save every 10 steps, and fail during or right after a save: `interrupted_styles.py STYLE`."""

import glob
import json
import os
import signal
import sys
from pathlib import Path

import torch

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.Adam(model.parameters())
is_first_attempt = "SLURM_RESTART_COUNT" not in os.environ


class KillsWhenPickled:
    def __reduce__(self):
        os.kill(os.getpid(), signal.SIGKILL)


def fault(step):
    """Return an entry that kills the first attempt while it writes the file of step 20."""
    return {"fault": KillsWhenPickled()} if step == 20 and is_first_attempt else {}


def state(step):
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}


def load(path):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved.get("optimizer") or torch.load("optimizer.pt"))
    return saved["step"]


def train(done, last=30):
    """Yield each step after which a save is due."""
    for step in range(done + 1, last + 1):
        model(torch.ones(64)).square().mean().backward()
        optimizer.step()
        if step % 10 == 0:
            yield step
    print(f"finished after {int(optimizer.state[model.weight]['step'])} updates")


def counter_first():
    if not is_first_attempt:
        load("last.pt")
    for step in train(0 if is_first_attempt else json.loads(Path("progress.json").read_text())):
        Path("progress.json").write_text(json.dumps(step))
        torch.save(state(step) | fault(step), "last.pt")


def average():
    if not is_first_attempt:
        torch.load("ema.pt")
    for step in train(0 if is_first_attempt else load("last.pt")):
        torch.save(state(step), "last.pt")
        torch.save(model.state_dict() | fault(step), "ema.pt")


def final_model():
    for step in train(0 if is_first_attempt else load("model.pt"), 25):
        torch.save({"model": model.state_dict(), "step": step}, "model.pt")
        torch.save(optimizer.state_dict(), "optimizer.pt")
    torch.save({"model": model.state_dict(), "step": 25}, "model.pt")
    raise ValueError("the evaluation has a bug")


def validation():
    for step in train(0 if is_first_attempt else load(max(glob.glob("step-*/state.pt")))):
        os.makedirs(f"step-{step}", exist_ok=True)
        torch.save(state(step), f"step-{step}/state.pt")
        if step == 20:
            raise ValueError("the validation cannot score this model's output")
        Path(f"step-{step}/validation.json").write_text("{}")


def trainer():
    from transformers import Trainer, TrainingArguments

    class Network(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    class KilledTrainer(Trainer):
        def _save_rng_state(self, output_dir):
            torch.save(fault(self.state.global_step), f"{output_dir}/fault.pt")
            super()._save_rng_state(output_dir)

    arguments = TrainingArguments("out", max_steps=30, save_steps=10, use_cpu=True, report_to=[], disable_tqdm=True)
    dataset = [{"x": torch.ones(64)}] * 64
    KilledTrainer(Network(64, 64), arguments, train_dataset=dataset).train(resume_from_checkpoint=not is_first_attempt)


globals()[sys.argv[1]]()
