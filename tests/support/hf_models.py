"""Write small Hugging Face models."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

#: The RoPE settings and the published config of Llama 3.2 1B.
ROPE = {"factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
LLAMA_1B_CONFIG = {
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


def llama_weight_shapes(hf_config: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    """Return the shape of each weight of a Llama, by name."""
    dim, hidden, vocabulary = hf_config["hidden_size"], hf_config["intermediate_size"], hf_config["vocab_size"]
    keys = dim // hf_config["num_attention_heads"] * hf_config["num_key_value_heads"]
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
    layers = range(hf_config["num_hidden_layers"])
    return {
        "model.embed_tokens.weight": (vocabulary, dim),
        **{f"model.layers.{number}.{name}.weight": shape for number in layers for name, shape in layer.items()},
        "model.norm.weight": (dim,),
        **({} if hf_config["tie_word_embeddings"] else {"lm_head.weight": (vocabulary, dim)}),
    }


def write_model(
    folder: Path, hf_config: Mapping[str, Any], stored_name: Callable[[str], str] = str, *, tie: bool | None = None
) -> None:
    """Write a model whose weights file is sparse.

    Args:
        stored_name: Maps a weight's name to its name in the file, or to "" to omit the weight.
        tie: Overrides ``tie_word_embeddings`` in ``config.json``, so that it can contradict the weights.
    """
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(
        json.dumps(hf_config if tie is None else {**hf_config, "tie_word_embeddings": tie})
    )

    end, header = 0, {}
    for name, shape in llama_weight_shapes(hf_config).items():
        begin, end = end, end + 2 * shape[0] * (shape[1] if len(shape) > 1 else 1)
        if stored_name(name):
            header[stored_name(name)] = {"dtype": "BF16", "shape": shape, "data_offsets": [begin, end]}

    text = json.dumps(header).encode()
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)
