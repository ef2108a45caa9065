"""`launcher gpu-check`: test the code that requires GPUs, with two replica groups that divide one node's GPUs.

Each check runs in its own process with a time limit, so a failure or hang does not affect the others. The code that
the ranks run is in `launcher.tools.gpu_check.workloads`.
"""
