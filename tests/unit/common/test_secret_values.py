"""Hiding removes every secret and nothing else, and revealing restores exactly what was hidden."""

import json
import random
import tomllib

import pytest

from launcher.common.secret_values import OMITTED, SecretHider, reveal
from tests.support.paths import REPOSITORY

LONG = "HUSH0123456789abcdef"


@pytest.mark.parametrize(
    "words",
    [
        ["--hub_token", "HUSH"],
        ["--training.hub-token=HUSH"],
        ["--db.password", "-HUSH 'and\" HUSH"],
        ["--service_token", LONG],
        ["+wandb.api_key=HUSH"],
        ["env", "HUB_TOKEN=HUSH", "python"],
        ["--webhook-url", "https://hooks.invalid/HUSH"],
        ["--data", "https://me:HUSH@x@data.invalid/a"],
        ["--data=https://data.invalid/a?part=1&X-Amz-Signature=HUSH&sig=HUSH2"],
        ["bash", "-c", "python a.py --lr 1 --hub_token HUSH --password 'HUSH HUSH'; echo done"],
        ["--options", '{"name": "a", "api_key": "HUSH"}'],
        ["-H", "Authorization: Bearer HUSH"],
        ["--hub_token", "HUSH-1", "--hub_token", "HUSH-2"],
        ["--anything", f"a/{LONG}-of-a-variable/b"],
        ["--url", f"https://{LONG}-of-a-variable:HUSH@data.invalid"],
        ["--url", f"https://me:{LONG}-of-a-variable@data.invalid/?password=HUSH{LONG}-of-a-variable"],
    ],
)
def test_secret_argument_is_hidden_and_restored(words, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", f"{LONG}-of-a-variable")
    table = {}
    hidden = SecretHider(table=table).words(words)
    assert "HUSH" not in str([hidden, SecretHider().words(words)])
    assert list(reveal(hidden, table)) == words
    assert SecretHider().words(hidden) == hidden


@pytest.mark.parametrize(
    "words",
    [
        ["--eos_token", "</s>", "--pad_token=[PADDING_OF_THE_SEQUENCE]", "--image_token", "<|reserved_special_0|>"],
        ["--text_key", "content_without_markup", "--label_key=answer", "--experts_per_token", "2"],
        ["--tokenizer_path", "/data/tokenizers/llama-3.1", "--max_tokens=1000000000000000000"],
        ["--use_auth_token", "--lr", "1", "--use_auth_token", "True"],
        ["--training.dataset=secret=0.3,web-key=0.2,a-long-name=0.5"],
        ["--path", "/data/tokens/c4-en/train", "--model", "llama3", "--url", "http://a.invalid:80/@x"],
    ],
)
def test_innocent_argument_is_kept(words, monkeypatch):
    monkeypatch.setenv("TOKEN_DIR", "/data/tokens/c4-en")
    monkeypatch.setenv("CACHE_KEY", "/data/tokens/c4-en")
    monkeypatch.setenv("PGPASSWORD", "llama3")
    assert list(SecretHider().words(words)) == words


def test_shipped_configs_are_unchanged():
    texts = [path.read_text() for path in (REPOSITORY / "configs").rglob("*.toml")]
    assert texts
    assert [SecretHider().toml(text) for text in texts] == texts


def test_toml_loses_its_secrets_in_every_spelling_and_parses_to_the_same_values():
    text = """
    [a]  # It's the "first" section.
    name = "test"
    password = 'test'
    "api_key" = "\\u0048USH"
    # hub_token = "HUSH-old"
    b.secret = '''
    HUSH'''
    c = { eos_token = "</s>", credentials = ["HUSH-1", "HUSH-2"], note = "# password" }
    d = \"""https://me:HUSH@a.invalid \\
    ""\"
    """
    table = {}
    hidden = SecretHider(table=table).toml(text)
    assert "USH" not in hidden
    assert '[a]  # It\'s the "first" section.\n    name = "test"\n    password = "<tft-secret.password>"' in hidden
    assert reveal(tomllib.loads(hidden), table) == tomllib.loads(text)


def test_random_values_are_restored_exactly(monkeypatch):
    monkeypatch.setenv("MY_TOKEN", LONG)
    rng = random.Random(0)
    parts = [*"\"'\\ =:@#&,\né\x7f", "://", "--password", "hub_token=", "Bearer ", "sig=", LONG, "abc", "https://a:"]
    for _ in range(2000):
        words = ["".join(rng.choices(parts, k=rng.randint(1, 8))) for _ in range(3)]
        text = "".join(f"{key} = {json.dumps(word)}\n" for key, word in zip(["a", "secret", "b"], words, strict=True))
        text = text.replace("\x7f", "\\u007f")
        table = {}
        hider = SecretHider(table=table)
        assert list(reveal(hider.words(words), table)) == words
        assert reveal(tomllib.loads(hider.toml(text)), table) == tomllib.loads(text)


def test_placeholder_of_another_run_never_selects_a_secret_of_this_run():
    table = {"password": "of this run"}
    hidden = SecretHider(table=table).toml('password = "<tft-secret.password>"', {})
    assert reveal(tomllib.loads(hidden), table) == {"password": OMITTED}
