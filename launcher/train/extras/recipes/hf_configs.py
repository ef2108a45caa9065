"""Build the Hugging Face ``config.json`` for each model family that both torchtitan and transformers implement."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from torchtitan.models.common.rope import Llama3ScalingConfig, YaRNScalingConfig

HfConfig = dict[str, Any]


def build_hf_config(model: Any) -> HfConfig:
    """Convert a torchtitan model config to ``config.json`` fields."""
    family = model._owner.__name__
    describe = FAMILIES.get(family, "its config.json conversion is not implemented")
    if isinstance(describe, str):
        known = ", ".join(name for name, value in FAMILIES.items() if not isinstance(value, str))
        raise ValueError(
            f"{family} cannot be exported or start from published weights: {describe}. Supported families: {known}"
        )
    return _decoder_config(model) | describe(model)


def find_omitted_settings(model: Any) -> Iterator[str]:
    """Yield a recipe's changes to the architecture that need no custom class, and that ``config.json`` lacks."""
    family = model._owner.__name__
    attentions = [layer.attention for layer in model.layers]
    first_rope = attentions[0].rope
    if any(attention.rope != first_rope for attention in attentions):
        yield "the layers' different rope settings"
    if family not in ("Llama3Model", "Qwen3Model"):
        return

    is_llama = family == "Llama3Model"
    if first_rope.scaling and not (is_llama and isinstance(first_rope.scaling, Llama3ScalingConfig)):
        yield type(first_rope.scaling).__name__
    if first_rope._owner.__name__ != ("ComplexRoPE" if is_llama else "CosSinRoPE"):
        yield first_rope._owner.__name__
    if any((attention.qk_norm is None) != is_llama for attention in attentions):
        yield "the change to qk_norm"
    if any(not attention.inner_attention.is_full_attention for attention in attentions):
        yield "the attention's window_size"
    dense = [layer.feed_forward for layer in model.layers if hasattr(layer.feed_forward, "w13")]
    yield from sorted({each.activation_fn._owner.__name__ for each in dense} - {"SwiGLU"})


def _decoder_config(model: Any) -> HfConfig:
    """Return the fields that all model families share."""
    return {
        "vocab_size": model.vocab_size,
        "hidden_size": model.dim,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": model.layers[0].attention.n_heads,
        "rms_norm_eps": model.norm.eps,
        "tie_word_embeddings": model.enable_weight_tying,
    }


def _attention_head_config(model: Any) -> HfConfig:
    linear = model.layers[0].attention.qkv_linear
    return {"num_key_value_heads": linear.n_kv_heads, "head_dim": linear.head_dim}


def _llama_config(model: Any) -> HfConfig:
    rope = model.layers[0].attention.rope
    is_scaled = isinstance(rope.scaling, Llama3ScalingConfig)
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "intermediate_size": model.layers[0].feed_forward.w13.out_features,
        **_attention_head_config(model),
        "rope_theta": float(rope.theta),
        "rope_scaling": {"rope_type": "llama3", **asdict(rope.scaling)} if is_scaled else None,
    }


def _qwen3_config(model: Any) -> HfConfig:
    dense = [index for index, layer in enumerate(model.layers) if hasattr(layer.feed_forward, "w13")]
    description = {**_attention_head_config(model), "rope_theta": float(model.layers[0].attention.rope.theta)}
    if dense:
        description["intermediate_size"] = model.layers[dense[0]].feed_forward.w13.out_features
    if len(dense) == len(model.layers):
        return {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", **description}

    (experts, *_) = (layer.feed_forward for layer in model.layers if not hasattr(layer.feed_forward, "w13"))
    return {
        "architectures": ["Qwen3MoeForCausalLM"],
        "model_type": "qwen3_moe",
        **description,
        "moe_intermediate_size": experts.routed_experts.w13.out_features,
        "num_experts": experts.num_experts,
        "num_experts_per_tok": experts.router.top_k,
        "norm_topk_prob": experts.router.route_norm,
        "mlp_only_layers": dense,
    }


def _yarn_config(scaling: Any) -> HfConfig:
    return {
        "rope_type": "yarn",
        "factor": float(scaling.factor),
        "beta_fast": scaling.beta_fast,
        "beta_slow": scaling.beta_slow,
        "truncate": scaling.truncate,
        "original_max_position_embeddings": scaling.original_seq_len,
    }


def _deepseek_v3_config(model: Any) -> HfConfig:
    """Describe DeepSeek-V3, assuming that dense layers come first and an MoE layer exists."""
    attention = model.layers[0].attention
    rope = attention.rope
    dense = [layer.feed_forward for layer in model.layers if hasattr(layer.feed_forward, "w13")]
    (experts, *_) = (layer.feed_forward for layer in model.layers if not hasattr(layer.feed_forward, "w13"))
    width = experts.routed_experts.w13.out_features
    is_scaled = isinstance(rope.scaling, YaRNScalingConfig) and rope.scaling.factor > 1
    mscale = {"mscale": attention.mscale, "mscale_all_dim": attention.mscale}
    dense_width = dense[0].w13.out_features if dense else width
    query_rank = attention.q_lora_rank or None
    return {
        "architectures": ["DeepseekV3ForCausalLM"],
        "model_type": "deepseek_v3",
        "intermediate_size": dense_width,
        "first_k_dense_replace": len(dense),
        "num_key_value_heads": attention.n_heads,
        "q_lora_rank": query_rank,
        "kv_lora_rank": attention.kv_lora_rank,
        "qk_nope_head_dim": attention.qk_nope_head_dim,
        "qk_rope_head_dim": attention.qk_rope_head_dim,
        "v_head_dim": attention.v_head_dim,
        "moe_intermediate_size": width,
        "n_routed_experts": experts.num_experts,
        "n_shared_experts": experts.shared_experts.w13.out_features // width,
        "num_experts_per_tok": experts.router.top_k,
        "norm_topk_prob": experts.router.route_norm,
        "routed_scaling_factor": experts.router.route_scale,
        "n_group": experts.router.num_expert_groups or 1,
        "topk_group": experts.router.num_limited_groups or 1,
        "rope_theta": float(rope.theta),
        "rope_scaling": _yarn_config(rope.scaling) | mscale if is_scaled else None,
    }


def _gpt_oss_config(model: Any) -> HfConfig:
    """Describe gpt-oss, assuming uniform layer sizes and one window size."""
    rope = model.layers[0].attention.rope
    experts = model.layers[0].feed_forward
    activation = experts.routed_experts.activation_fn
    windows = [layer.attention.sliding_window_size for layer in model.layers]
    is_scaled = isinstance(rope.scaling, YaRNScalingConfig)
    return {
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        **_attention_head_config(model),
        "intermediate_size": experts.routed_experts.w13.out_features,
        "num_local_experts": experts.num_experts,
        "num_experts_per_tok": experts.router.top_k,
        "swiglu_alpha": activation.alpha,
        "swiglu_limit": activation.limit,
        "sliding_window": next(filter(None, windows), None),
        "layer_types": ["sliding_attention" if window else "full_attention" for window in windows],
        "rope_theta": float(rope.theta),
        "rope_scaling": _yarn_config(rope.scaling) if is_scaled else {"rope_type": "default"},
    }


#: Every family that has a torchtitan state dict adapter, by class name. The value is a function that builds its config,
#: or the reason why the family is not supported.
FAMILIES: Mapping[str, Callable[[Any], HfConfig] | str] = {
    "Llama3Model": _llama_config,
    "Qwen3Model": _qwen3_config,
    "DeepSeekV3Model": _deepseek_v3_config,
    "GptOssModel": _gpt_oss_config,
    "DeepSeekV4Model": "torchtitan uses DeepSeek's own weight names, which the kit cannot read",
    "Qwen35Model": "torchtitan runs it only on GPUs, where it has not been compared with transformers",
    "Qwen38FlashNextModel": "torchtitan runs it only on GPUs, where it has not been compared with transformers",
    "MuseGlimmerModel": "transformers implements it only with an image encoder, which the kit does not train",
    "MuseSparkModel": "transformers implements it only with image and audio encoders, which are not trained here",
    "KimiK2Model": "the kit cannot train it because it uses QK clipping",
    "KimiK25Model": "the kit cannot train it because it uses QK clipping",
    "KimiK3Model": "transformers does not implement it",
    "FluxModel": "it is not a language model",
}
