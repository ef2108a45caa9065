"""Train three learning rates on Slurm, and print their losses. TFT_CONFIG selects the config file."""

from launcher import submit

runs = {}
for rate in (1e-4, 3e-4, 1e-3):
    runs[rate] = submit(name=f"lr-{rate}", replicas=1, flags=["--optimizer.lr", rate, "--training.steps", 200])
for rate, run in runs.items():
    outcome = run.status()["training"]["loss"] if run.wait() else "did not finish"
    print(f"{run.name}  lr {rate}: {outcome}")
