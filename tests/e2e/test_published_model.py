"""Fine-tune a real model from Hugging Face, export it, and generate text with it."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.workspace import Workspace

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.release
@pytest.mark.torch
@pytest.mark.filterwarnings("default")  # Packages that transformers imports emit warnings.
@pytest.mark.timeout(1200)  # the network may be slow, and the model has 135 million parameters
@pytest.mark.usefixtures("internet")
def test_hugging_face_chat_model_still_answers_correctly_after_training_and_export(
    workspace: Workspace, tmp_path: Path
) -> None:
    from transformers import pipeline

    hub_settings = {name: value for name, value in os.environ.items() if name.startswith(("HF_", "SSL_CERT_"))}
    shell = workspace.with_env({**hub_settings, "TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1"})
    shell.launcher("assets", "--model", MODEL, "--weights", timeout=600)
    model = f"outputs/assets/{Path(MODEL).name}"
    text = tmp_path / "texts.jsonl"
    text.write_text("".join(f"{json.dumps({'text': f'The ferry leaves at {hour}. ' * 20})}\n" for hour in range(24)))
    shell.launcher("assets", "--text", str(text), "--name", "ferry", "--tokenizer", model)

    flags = ("--training.dataset=ferry", "--training.steps=2", "--training.seq_len=64", "--validation.no-enable")
    submit = ("submit", "configs/smollm2-135m.toml", "--from", model, "--cluster=local", "--replicas=1")
    shell.launcher(*submit, "--", *flags, "--optimizer.lr=1e-5", timeout=600)
    shell.launcher("export", "--dtype", "bfloat16", "--out", str(tmp_path / "export"), timeout=300)

    question = [{"role": "user", "content": "What is the capital of France?"}]
    answer = pipeline("text-generation", str(tmp_path / "export"))(question, max_new_tokens=20, do_sample=False)
    assert "Paris" in answer[0]["generated_text"][-1]["content"]
