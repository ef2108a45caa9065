"""A rank whose signature differs from the run's exits with a cause that fits the difference."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.rank_settings import RankSettings, rank_variables
from launcher.common.protocol.signature import hash_value, resume_advice
from launcher.train.runtime import rank_signature
from launcher.train.runtime.rank_signature import GPU_PART, require_run_signature


@pytest.mark.parametrize(
    ("changes", "cause", "text"),
    [
        ({GPU_PART: "A100"}, Cause.UNFIT_NODE, r"the GPU type \(A100 instead of H100\)"),
        ({GPU_PART: "A100", "torch": "0"}, Cause.MISMATCH, "submit --resume tft-5`"),
    ],
)
def test_other_gpus_move_a_group_and_other_code_stops_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, str], cause: Cause, text: str
) -> None:
    for name, value in rank_variables(signature_file=str(tmp_path / "s.json"), num_groups=2, run_name="tft-5").items():
        monkeypatch.setenv(name, value)
    first = {**rank_signature.code_signature(), GPU_PART: "H100"}
    require_run_signature(first, resume_advice, RankSettings.from_env())

    with pytest.raises(RankExit, match=text) as error:
        require_run_signature(first | changes, resume_advice, RankSettings.from_env())
    assert error.value.exit_info.cause is cause


@pytest.mark.parametrize("distribution", ["torchft", "torchft_nightly"])
def test_release_and_nightly_build_of_torchft_are_the_same_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, distribution: str
) -> None:
    folder = tmp_path / f"{distribution}-7.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: {distribution}\nVersion: 7\n")
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    assert rank_signature._package_versions() == {"torchft": "7"}


def test_signature_has_the_imported_modules_of_the_users_package_as_they_were_at_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "signed_model"
    package.mkdir()
    sources = {"__init__": "from signed_model import layers", "layers": "size = 1", "unused": ""}
    for name, text in sources.items():
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(rank_signature, "_imported_code", {})
    importlib.import_module("signed_model")

    rank_signature.note_user_module("signed_model")
    (package / "layers.py").write_text("size = 2")
    rank_signature.note_user_module("signed_model")

    del sys.modules["signed_model"], sys.modules["signed_model.layers"]
    assert rank_signature.code_signature() == {
        "module signed_model": hash_value(sources["__init__"].encode()),
        "module signed_model.layers": hash_value(b"size = 1"),
    }
