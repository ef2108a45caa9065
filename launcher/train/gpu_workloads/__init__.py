"""The code that the ranks of `launcher gpu-check` run. `launcher.tools.gpu_check` starts it and judges the results.

- `workload_types.py`: defines the parameters and results, without importing torch
- `warm_imports.py`: imports torch and torchtitan in the process from which the ranks are forked
- `exchange_stress.py`: repeats and aborts the gradient exchange between two replica groups
- `model_steps.py`: trains a model for a few steps, to measure memory, reproducibility and losses

Plain torchrun scripts, which do not import the launcher:

- `plain_train.py`: trains, saves and resumes, and hangs on request
- `busy_train.py`: times a fixed number of steps on request
- `release_memory.py`: trains, and reports the memory that remains allocated
"""
