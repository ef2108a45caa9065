"""Callbacks that do everything that docs/guides/extending.md allows. Importing this module registers them."""

import random

import numpy as np
import torch

from launcher.train.metrics.callbacks import after_step


def compute_logits(step):
    (model,) = step.model_parts
    tokens = torch.randint(2000, (random.randint(2, 8) + np.random.randint(8),), device=next(model.parameters()).device)
    is_recipe = ":" in step.config.model.name
    if not is_recipe:
        return model(tokens[None])
    positions = torch.arange(len(tokens), device=tokens.device)
    return model.lm_head(model(tokens, positions, model._get_attention_metadata(positions)))


@after_step
def raise_within_forward(step):
    hook = step.model_parts[0].layers["0"].feed_forward.register_forward_hook(lambda *_: 1 / 0)
    with hook:
        compute_logits(step)


@after_step
def evaluate(step):
    return {"text": "no number", "mean_logit": compute_logits(step).mean()}


@after_step
@torch.inference_mode()
def evaluate_in_inference_mode(step):
    return {"max_logit": compute_logits(step).max()}
