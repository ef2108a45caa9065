"""Add the Llama flavor ``control`` to torchtitan, for TFT_TRAINER=upstream (docs/guides/nebius-recipe.md).

torchtitan has no flavor below 8B whose vocabulary fits the Llama 3.1 tokenizer.
"""

from dataclasses import replace

from torchtitan.models.llama3 import llama3_args

llama3_args["control"] = replace(llama3_args["debugmodel"], vocab_size=llama3_args["8B"].vocab_size)
