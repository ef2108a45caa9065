"""User-written text files are read as UTF-8, with the byte-order marks and line endings that common editors produce."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common import text_files
from launcher.common.errors import UsageError
from launcher.config import titan_config
from launcher.config.setting_layers import resolve_settings

TEXT = "# größer\n[training]\nsteps = 7\n"


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r").encode(),
    ],
    ids=["plain", "mark", "old Mac"],
)
def test_config_is_read_as_utf8_with_or_without_bom_and_with_any_line_ending(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(content)
    assert text_files.read(path) == TEXT
    assert titan_config.parse_job_config(path, []).training.steps == 7


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_non_utf8_config_is_rejected(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(TEXT.encode(encoding))
    with pytest.raises(UsageError, match=r"c\.toml .*save the file as UTF-8"):
        titan_config.load_toml(path)


def test_profile_with_bom_and_crlf_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_bytes("partition: gpu\r\naccount: müller\r\n".encode("utf-8-sig"))
    settings = resolve_settings({}, {}, "mine.yaml")
    assert (settings.partition, settings.account) == ("gpu", "müller")
