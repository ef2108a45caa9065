"""A configuration loses its secrets, but nothing by which runs are compared."""

from __future__ import annotations

import pytest

from launcher.common.redaction import redact_config, redact_secrets
from launcher.common.secret_values import is_secret


def test_secret_fields_and_signed_urls_are_hidden() -> None:
    config = {"hub": {"hf_token": "abc", "api_key": ["a"], "url": "https://a.invalid/x?signature=abc&part=1"}}
    hidden = {"hf_token": "…", "api_key": ["…"], "url": "https://a.invalid/x?signature=…&part=1"}
    assert redact_config(config) == {"hub": hidden}


def test_fields_that_only_resemble_secrets_are_kept() -> None:
    config = {"tokenizer_path": "a", "experts_per_token": 2, "dataset": "tokens:0.7,b:0.3", "api_key": ""}
    assert redact_config(config) == config


def test_password_in_a_url_is_hidden() -> None:
    config = {"a": "https://bob:p@ss@a.invalid:8080/x@1", "b": "abfs://data@a.invalid/x", "c": "http://a.invalid:80/@x"}
    assert redact_config(config) == {**config, "a": "https://bob:…@a.invalid:8080/x@1"}


def test_secret_fields_need_no_underscore() -> None:
    secrets = dict.fromkeys(("apikey", "apiKey", "api-key", "accessToken", "passwd"), "abc")
    assert redact_config({**secrets, "monkey": "abc"}) == {**dict.fromkeys(secrets, "…"), "monkey": "abc"}


def test_only_values_of_secret_variables_are_hidden(monkeypatch) -> None:
    kept = {"TOKENIZER_PATH": "/assets/llama", "TOKENS_DIR": "/data/c4", "MAX_TOKENS": "15000000"}
    kept["TRAIN_TOKENS"] = "/data/train"
    secrets = {"HF_TOKEN": "first-value", "PGPASSWORD": "second-value", "MY_APIKEY": "third-value"}
    secrets |= {"API_TOKENS": "fourth-value", "GITHUB_TOKENS": "fifth-value"}
    for name, value in (kept | secrets).items():
        monkeypatch.setenv(name, value)
    assert redact_config({"values": [*kept.values(), *secrets.values()]}) == {"values": [*kept.values(), *"……………"]}


@pytest.mark.parametrize("name", ["hf_token", "passwd", "jwt", "slack_webhook", "aws_credentials", "api_key"])
def test_every_name_of_a_stored_secret_also_hides_a_label_and_a_variable(monkeypatch, name: str) -> None:
    assert is_secret(name, "first-value")
    assert redact_secrets(f"{name}_2: first-value") == f"{name}_2: …"
    monkeypatch.setenv(f"{name.upper()}_2", "second-value")
    assert redact_secrets("sent second-value") == "sent …"
