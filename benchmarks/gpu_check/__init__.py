"""Check this kit on a machine with GPUs: ``make gpu-check``.

Two replica groups share the available GPUs, even if there is only one. The checks run in order of risk, each in its own
process with a timeout, so a failure or hang does not affect the others. The report goes to ``outputs/gpu-check.md``,
for pasting into an issue. ``outputs/gpu-check.json`` records the gradient transport for later runs on this cluster.

| check | what it covers |
|---|---|
| `trainers` | torchtitan's trainer and the built-in trainer both train, and a lost replica group rejoins |
| `exchange` | NCCL between groups survives 20,000 exchanges alongside FSDP, and aborts during an exchange |
| `averages` | NCCL as torchtitan's trainer uses it, with this kit's process group and with torchft's |
| `memory` | Whether Llama 3.1 8B fits on a GPU, and its training speed |
| `torchrun` | Recovery of a plain torchrun script |
| `hooks` | The step time that the launcher and its hooks add, and one process per GPU after two minutes |
| `overhead` | A step's overhead beyond its micro-batches, with and without `overlap` |
| `losses` | The other replica group survives a killed or stopped rank; the duration of each recovery phase |
| `gradients` | Bitwise reproducibility of a step's gradient with and without each setting, and the cost |
| `weights` | A run with a killed rank ends with the same weights as a failure-free run |
| `hang` | A run identifies the hung rank |
| `parallel` | Context, tensor, pipeline and expert parallelism produce the same losses as FSDP alone |
| `health` | The result of the health check, next to the output of ``nvidia-smi`` |

``--device cpu`` and ``--small`` use small models, to test the checks themselves.
"""
