"""Tests of `launcher/cli/step_samples.py`."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path

import pytest
from tokenizers import Tokenizer, models

from launcher.cli.step_samples import print_step_samples
from launcher.common.errors import UsageError
from launcher.run.directory import Outputs
from tests.support.data_files import write_tokens
from tests.support.runs import MANIFEST


def test_print_step_samples_decodes_samples_and_rejects_invalid_step_or_changed_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_tokens(tmp_path / "data" / "a", range(100))
    tokenizer = Tokenizer(models.WordLevel({f"word{number}": number for number in range(100)}, "word0"))
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    config = tmp_path / "c.toml"
    config.write_text(
        f'[training]\ndataset_path = "{tmp_path}/data"\nseq_len = 4\n[model]\nhf_assets_path = "{tmp_path}"\n'
    )
    run = Outputs(tmp_path / "outputs").run_for_array(50)
    run.create(replace(MANIFEST, tokens_per_step=8, steps=3), config.read_text())

    original_handler = signal.getsignal(signal.SIGPIPE)
    try:
        print_step_samples(run, 2, full=False)
    finally:
        signal.signal(signal.SIGPIPE, original_handler)
    title, text, *_ = capsys.readouterr().out.splitlines()
    token = int(title.rpartition(" ")[2])
    assert title == f"1  {tmp_path}/data/a.bin, from token {token}"
    assert text.split() == [f"word{number}" for number in range(token, token + 5)]

    with pytest.raises(UsageError, match="steps 1 to 3"):
        print_step_samples(run, 4, full=False)
    dataset = {"name": "data", "share": 1.0, "tokens": 90, "read": 0}
    run.manifest_path.unlink()
    run.create(replace(MANIFEST, tokens_per_step=8, steps=3, datasets=[dataset]), config.read_text())
    with pytest.raises(UsageError, match=r"data had 90 tokens and now has 100"):
        print_step_samples(run, 2, full=False)

    (tmp_path / "data" / "a.idx").unlink()
    with pytest.raises(UsageError, match="no token files"):
        print_step_samples(run, 2, full=False)
