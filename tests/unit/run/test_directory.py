"""Tests of run directories and their manifests."""

import dataclasses
import threading
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.project_paths import default_outputs
from launcher.run.directory import Outputs
from launcher.run.manifest import Manifest
from tests.support.paths import REPOSITORY

MANIFEST = Manifest(run="tft-7", array_job_id=7, group_size=4, ranks_per_group=8, config="c.toml")


def test_default_outputs_directory_is_in_clone_root_or_else_working_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for folder, outputs in (
        (REPOSITORY, "outputs"),
        (REPOSITORY / "slurm", REPOSITORY / "outputs"),
        (tmp_path, "outputs"),
    ):
        monkeypatch.chdir(folder)
        assert default_outputs() == Path(outputs)


def test_concurrent_run_creation_writes_one_manifest(hostile_dir: Path) -> None:
    run = Outputs(hostile_dir).run_for_array(7)
    candidates = [dataclasses.replace(MANIFEST, group_size=n) for n in range(1, 9)]
    results: list[Manifest] = []

    threads = [threading.Thread(target=lambda m=m: results.append(run.create(m))) for m in candidates]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(results) == 8
    assert len({manifest.group_size for manifest in results}) == 1
    assert run.manifest() == results[0]
    assert sorted(path.name for path in run.path.iterdir()) == ["port.key", "run.json"]


def test_run_manifest_round_trips_through_its_file(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_for_array(7)
    full = dataclasses.replace(
        MANIFEST,
        extra_args=("--a", "b c"),
        script="my train.py",
        script_args=("$(x)", "ü\n"),
        settings={"model": {"name": "x"}},
    )
    assert run.create(full) == full
    assert run.manifest() == full


def test_manifest_ignores_unknown_fields(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_for_array(7)
    run.create(MANIFEST)
    text = run.manifest_path.read_text().replace("{", '{"of_a_later_version": 1,', 1)
    run.manifest_path.write_text(text)
    assert run.manifest() == MANIFEST


def test_each_node_has_a_separate_events_file(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_for_array(7)
    names = [run.events(3, node).name for node in (0, 1)]
    assert names == ["tft-7_3.events.jsonl", "tft-7_3.node-1.events.jsonl"]


def test_outputs_find_selects_run_by_name_job_id_or_path_and_defaults_to_latest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path.parent)
    outputs = Outputs(Path(tmp_path.name))
    monkeypatch.chdir("/")  # as a script may do after it has submitted
    for number, created in ((9, 1.0), (7, 2.0)):
        outputs.run_for_array(number).create(dataclasses.replace(MANIFEST, run=f"tft-{number}", created=created))

    assert outputs.find(None).name == "tft-7"
    for name in ("tft-9", "9", str(outputs.run_for_array(9).path)):
        assert outputs.find(name).name == "tft-9"
    with pytest.raises(UsageError, match=r"no run '11'.*tft-9, tft-7.*give a path"):
        outputs.find("11")

    outputs.run_for_array(9).path.rename(outputs.torchft / "my-best")
    assert outputs.find("my-best").manifest().run == "tft-9"


def test_outputs_find_raises_if_there_are_no_runs(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no runs"):
        Outputs(tmp_path).find(None)


def test_moved_run_reports_its_original_path_unless_a_symlink_keeps_that_path_valid(tmp_path: Path) -> None:
    outputs = Outputs(tmp_path / "old")
    original_run = outputs.run_for_array(7)
    original_run.create(dataclasses.replace(MANIFEST, folder=str(original_run.path)))
    assert original_run.moved_from == ""

    outputs.root.rename(tmp_path / "new")
    run = Outputs(tmp_path / "new").run_for_array(7)
    assert run.moved_from == str(original_run.path)

    outputs.root.symlink_to(tmp_path / "new")
    assert run.moved_from == ""
