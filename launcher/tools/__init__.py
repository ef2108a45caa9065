"""Tools for trying out and testing the launcher and a cluster.

- `demo.py`: `launcher demo`
- `doctor.py`: `launcher doctor`
- `probe.py`: the part of `launcher doctor` that runs on the nodes
- `torch_probe.py`: tests torch and the network in the run's Python
- `site_settings.py`: finds slurm.conf settings that weaken recovery
- `gpu_check/`: `launcher gpu-check`
- `drills.py`: `launcher drill`
- `faults.py`: the faults that a drill can inject
- `sandbox.py`: a Slurm cluster on one machine
- `moved.py`: repairs the virtual environment of a moved clone
"""
