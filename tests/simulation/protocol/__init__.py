"""The real step protocol, roll call, monitor and guardian rules on a virtual clock, with a hash chain as the weights.

- `clock.py`: the virtual clock, on which blocking code runs one greenlet at a time
- `lighthouse_model.py`: torchft's lighthouse, which `test_lighthouse_model.py` compares with the real one
- `group_model.py`: what surrounds one `Membership`: torchft's manager, the connections, the model and its step
- `trainer_model.py`: the real `Trainer`, `EveryStepSync` and `SemiSync` around that step
- `history.py`: random faults, and the invariants of ARCHITECTURE.md

Each group has one rank. Gradients, sockets and Slurm are left to the other tests.
"""
