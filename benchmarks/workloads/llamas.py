"""Llama models for benchmarks, with the debug corpus's small vocabulary, for ``--experimental.custom_import``.

The training state takes 12 bytes per parameter: 1.1 GB for 94M, 6 GB for 500M and 12 GB for 1B. The tiny model needs
negligible CPU time.
"""

from torchtitan.models.llama3 import TransformerModelArgs, llama3_args

llama3_args["tiny"] = TransformerModelArgs(dim=64, n_layers=2, n_heads=4, vocab_size=2048, rope_theta=500000)
llama3_args["94M"] = TransformerModelArgs(dim=1024, n_layers=7, n_heads=16, vocab_size=2048, rope_theta=500000)
llama3_args["500M"] = TransformerModelArgs(dim=2048, n_layers=9, n_heads=16, vocab_size=2048, rope_theta=500000)
llama3_args["1B"] = TransformerModelArgs(dim=2048, n_layers=20, n_heads=16, vocab_size=2048, rope_theta=500000)
