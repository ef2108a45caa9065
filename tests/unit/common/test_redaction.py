"""A configuration loses its secrets, but nothing by which runs are compared."""

from __future__ import annotations

from launcher.common.redaction import redact_config


def test_secret_fields_and_signed_urls_are_hidden() -> None:
    config = {"hub": {"hf_token": "abc", "api_key": ["a"], "url": "https://a.invalid/x?signature=abc&part=1"}}
    hidden = {"hf_token": "…", "api_key": ["…"], "url": "https://a.invalid/x?signature=…&part=1"}
    assert redact_config(config) == {"hub": hidden}


def test_fields_that_only_resemble_secrets_are_kept() -> None:
    config = {"tokenizer_path": "a", "experts_per_token": 2, "dataset": "tokens:0.7,b:0.3", "api_key": ""}
    assert redact_config(config) == config
