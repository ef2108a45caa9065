"""The code that the ranks of `launcher gpu-check` run. `launcher.tools.gpu_check` starts it and judges the results."""
