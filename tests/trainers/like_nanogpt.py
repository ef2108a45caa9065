"""A trainer that behaves like nanoGPT: it has one checkpoint, and starts from scratch unless it gets
``--init_from=resume``.
"""

import os

os.environ["OMP_NUM_THREADS"] = "1"  # torch reads this on import.

import sys
import time

import before_torch  # noqa: F401
import hits
import torch
import torch.distributed as dist

options = dict(argument.removeprefix("--").split("=") for argument in sys.argv[1:])
steps, save_interval, pause = int(options["max_iters"]), int(options["eval_interval"]), float(options.get("pause", "0"))
checkpoint_path = os.path.join(options["out_dir"], "ckpt.pt")

if is_distributed := "RANK" in os.environ:
    dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters())
first_step = 0
if options.get("init_from") == "resume":
    saved = torch.load(checkpoint_path)
    if "needs_its_ranks" in options and saved["ranks"] != os.environ["WORLD_SIZE"]:
        raise RuntimeError(f"this checkpoint is of {saved['ranks']} ranks")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["iter_num"]

wrapped_model = torch.nn.parallel.DistributedDataParallel(model) if is_distributed else model
rank = int(os.environ.get("RANK", "0"))
is_first = rank == 0
for step in range(first_step, steps):
    if step % save_interval == 0 and step > 0 and is_first:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "iter_num": step}
        state["ranks"] = os.environ.get("WORLD_SIZE")
        torch.save(state, checkpoint_path)
    hits.send_scheduled_signals(options["out_dir"], step, rank)
    loss = wrapped_model(torch.randn(8, 64)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_first:
        print(f"iter {step}: loss {loss.item():.4f}", flush=True)
    time.sleep(pause)
if is_distributed:
    dist.destroy_process_group()
