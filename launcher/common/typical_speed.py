"""The one training speed that the plan, the cost model and the manual assume."""

#: Tokens per second and H100 for ``configs/llama3.1-8b.toml``. docs/guides/speed.md derives it from a measurement.
TYPICAL_TOKENS_PER_SECOND = 10_000
#: The model FLOPs utilization (MFU) at that speed, which is assumed for all models and GPUs. torchtitan counts 57.9
#: GFLOP per token, and 989 TFLOP/s for an H100.
TYPICAL_MFU = TYPICAL_TOKENS_PER_SECOND * 57.914e9 / 989e12
