"""Write small Hugging Face models."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

#: As transformers 5 writes them for Llama 3.2 1B, and as the model was published.
ROPE = {"factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
SMALL = {
    "model_type": "llama",
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 64,
    "vocab_size": 128256,
    "rms_norm_eps": 1e-5,
    "tie_word_embeddings": True,
    "rope_theta": 500000.0,
    "rope_scaling": {"rope_type": "llama3", **ROPE},
}


def shapes(said: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    """Name and shape of each weight of a Llama."""
    dim, hidden, vocabulary = said["hidden_size"], said["intermediate_size"], said["vocab_size"]
    keys = dim // said["num_attention_heads"] * said["num_key_value_heads"]
    layer: Mapping[str, tuple[int, ...]] = {
        "self_attn.q_proj": (dim, dim),
        "self_attn.k_proj": (keys, dim),
        "self_attn.v_proj": (keys, dim),
        "self_attn.o_proj": (dim, dim),
        "mlp.gate_proj": (hidden, dim),
        "mlp.up_proj": (hidden, dim),
        "mlp.down_proj": (dim, hidden),
        "input_layernorm": (dim,),
        "post_attention_layernorm": (dim,),
    }
    layers = range(said["num_hidden_layers"])
    return {
        "model.embed_tokens.weight": (vocabulary, dim),
        **{f"model.layers.{number}.{name}.weight": shape for number in layers for name, shape in layer.items()},
        "model.norm.weight": (dim,),
        **({} if said["tie_word_embeddings"] else {"lm_head.weight": (vocabulary, dim)}),
    }


def write_model(
    folder: Path, said: Mapping[str, Any], written: Callable[[str], str] = str, *, tie: bool | None = None
) -> None:
    """A model whose weights are a hole in a file.

    Args:
        written: how its trainer writes the name of a weight; empty: it leaves that out.
        tie: what its ``config.json`` says of the last layer, if that is not so.
    """
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(said if tie is None else {**said, "tie_word_embeddings": tie}))

    end, head = 0, {}
    for name, shape in shapes(said).items():
        begin, end = end, end + 2 * shape[0] * (shape[1] if len(shape) > 1 else 1)
        if written(name):
            head[written(name)] = {"dtype": "BF16", "shape": shape, "data_offsets": [begin, end]}

    text = json.dumps(head).encode()
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)
