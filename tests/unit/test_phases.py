"""A training goes on with other data, and reads nothing twice."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.checkpoints import on_disk
from launcher.common.errors import UsageError
from launcher.data import phases
from launcher.jobs.resume import resolve_run_settings
from launcher.jobs.submit import pin_initial_checkpoint
from launcher.preflight import titan_config
from launcher.run import Outputs, RunDir
from tests.conftest import write_checkpoint, write_tokens
from tests.unit.conftest import MANIFEST

CONFIG = '[training]\ndataset = "a"\nseq_len = 100\nglobal_batch_size = 8\nlocal_batch_size = 1\nsteps = 1000\n'


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """A run with checkpoints after steps 100 and 200. torchtitan needs half a second to read a configuration."""

    def configuration(file: Path, flags: Sequence[str]) -> Any:
        usual: dict[str, Any] = {"dataset_path": None, "phases": "", "seed": 42, "initial_load_path": None}
        usual |= {"semi_sync_method": None, "sync_steps": 0, "num_fragments": 1, "module_fqns_per_model_fragment": []}

        said = usual | titan_config.load_toml(file)["training"] | {"initial_load_model_only": True}
        for flag in flags:
            name, has_value, value = flag.partition(".")[2].partition("=")
            key = name.removeprefix("no_").replace("-", "_")
            said[key] = (int(value) if value.isdigit() else value) if has_value else key == name

        part = SimpleNamespace(**said)
        validation = SimpleNamespace(enable=True, local_batch_size=1, seq_len=100)
        model = SimpleNamespace(sizes=SimpleNamespace(tied_embeddings=False))
        parts = dict.fromkeys(("training", "checkpoint", "debug", "fault_tolerance"), part)
        return SimpleNamespace(**parts, validation=validation, model=model)

    monkeypatch.setattr(titan_config, "parse_job_config", configuration)
    monkeypatch.chdir(tmp_path)
    Path("c.toml").write_text(CONFIG)

    run = Outputs(tmp_path / "outputs").run_for_array(50)
    run.create(replace(MANIFEST, run="tft-50", micro_batches=4, tokens_per_step=800, extra_args=()), Path("c.toml"))
    for step in 100, 200:
        write_checkpoint(run.path / "checkpoint" / f"step-{step}")
    return run


def resumed(*flags: str, skip: int = 0, name: str = "50") -> list[phases.Phase]:
    """Phases that are over when a run goes on with these flags."""
    env = {"TFT_OUTPUTS": "outputs"}
    found = resolve_run_settings({"flags": list(flags)}, env, "", name, skip_steps=skip)
    return phases.parse_phases(titan_config.parse_job_config(found.config, found.flags).training.phases)


def test_a_run_that_goes_on_as_before_has_one_phase(run: RunDir) -> None:
    assert resumed() == resumed("--training.steps=2000", "--optimizer.lr=1e-4") == []
    assert resumed("--checkpoint.initial_load_model_only", "--training.dataset=b") == [], "it is a new training"


@pytest.mark.parametrize(
    "flag", ["dataset=b", "dataset=a=1,b=1", "seq_len=50", "global_batch_size=16", "dataset_path=folder"]
)
def test_other_data_begin_a_phase(run: RunDir, flag: str) -> None:
    assert resumed(f"--training.{flag}") == [phases.Phase(dataset="a", seq_len=100, samples=8, last=200)]
    step = f"--checkpoint.initial_load_path={run.path}/checkpoint/step-100"
    assert resumed(f"--training.{flag}", step)[0].last == 100


def test_another_dataset_takes_the_place_of_an_old_folder(run: RunDir) -> None:
    known = run.manifest()
    run.manifest_path.unlink()
    run.create(replace(known, extra_args=("--training.dataset_path=old",)))
    assert resumed("--training.steps=2000") == []
    assert resumed("--training.dataset=b")[0].dataset_path == "old"

    def path(typed: str = "", exported: str = "") -> str:
        found = resolve_run_settings({"flags": typed}, {"TFT_OUTPUTS": "outputs", "TFT_EXTRA_ARGS": exported}, "", "50")
        return str(titan_config.parse_job_config(found.config, found.flags).training.dataset_path)

    assert path("--training.dataset=b") == path("--training.dataset=a") == path("", "--training.dataset=b") == ""
    assert path("", "--training.dataset=a") == "old", "the old run had both, too"


def test_what_was_calculated_for_the_old_run_is_calculated_anew(run: RunDir) -> None:
    known = run.manifest()
    run.manifest_path.unlink()
    run.create(replace(known, extra_args=("--validation.seq_len=100", "--validation.local_batch_size=4")))

    def is_kept() -> bool:
        found = resolve_run_settings({"flags": ["--training.seq_len=50"]}, {"TFT_OUTPUTS": "outputs"}, "", "50")
        return "--validation.seq_len=100" in found.flags

    assert not is_kept()
    run.config.write_text(f"{CONFIG}[validation]\nseq_len = 30\n")
    assert is_kept(), "the file says something else, so a person has typed that flag"


@pytest.mark.parametrize("written", ["outputs/assets/a/", "{cwd}/outputs/assets/a", "./outputs/assets/a"])
def test_a_dataset_is_known_however_its_path_is_written(run: RunDir, written: str) -> None:
    known = run.manifest()
    run.manifest_path.unlink()
    run.create(replace(known, extra_args=(f"--training.dataset_path={written.format(cwd=Path.cwd())}",)))

    assert phases.tokens_read(resumed("--training.dataset=a=1,b=1")) == {"./outputs/assets/a": 200 * 800}
    assert phases.tokens_read(resumed("--training.dataset=outputs/assets/a=1,b=1")) == {"outputs/assets/a": 200 * 800}


def test_a_dataset_is_known_though_its_folder_has_moved(run: RunDir) -> None:
    assert phases.tokens_read(resumed("--training.dataset_path=new/a")) == {"new/a": 200 * 800}
    assert phases.tokens_read(resumed("--training.dataset=new/a=1,other/a=1")) == {"./outputs/assets/a": 200 * 800}

    write_tokens(Path("outputs/assets/a/tokens"), [1] * 1000)
    assert phases.tokens_read(resumed("--training.dataset_path=new/a")) == {"./outputs/assets/a": 200 * 800}


def test_what_was_read_is_known_from_the_run_that_has_saved_the_checkpoint(run: RunDir) -> None:
    over = phases.Phase(dataset="a", seq_len=100, samples=8, last=200)
    second = Outputs(run.path.parents[1]).run_for_array(60)
    flags = ("--training.dataset=b", f"--training.phases={phases.serialize_phases([over])}")
    second.create(replace(run.manifest(), run="tft-60", extra_args=flags), Path("c.toml"))
    write_checkpoint(second.path / "checkpoint/step-300")

    def from_second(*more: str) -> list[phases.Phase]:
        return resumed(*more, name="60")

    assert from_second() == [over]
    assert from_second("--checkpoint.initial_load_model_only") == [], "it is a new training"

    first = f"--checkpoint.initial_load_path={run.path}/checkpoint/step-100"
    assert from_second(first) == [replace(over, last=100)]
    assert from_second(first, "--training.dataset=a") == []

    write_checkpoint(Path("elsewhere/step-100"))
    with pytest.raises(
        UsageError, match="step-100 predates the current data phase of tft-60: pass the run that saved it"
    ):
        from_second("--checkpoint.initial_load_path=elsewhere/step-100")


def test_a_run_whose_groups_train_alone_goes_on_too_also_with_another_method(run: RunDir) -> None:
    known = run.manifest()
    run.manifest_path.unlink()
    method = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync-steps", "50")
    flags = (*method, "--training.seq_len=50")
    run.create(replace(known, method="diloco", sync_every=50, micro_batches=0, extra_args=flags))

    assert resumed("--training.dataset=b") == [phases.Phase(dataset="a", seq_len=50, samples=16, last=200)]

    def kept(**said: Any) -> set[str]:
        return set(flags).intersection(resolve_run_settings(said, {"TFT_OUTPUTS": "outputs"}, "", "50").flags)

    assert kept() == {*flags[1:]}, "the method is known"
    assert kept(method="hsdp") == {"--training.seq_len=50"}


def test_a_bad_stretch_of_text_can_be_left_out(run: RunDir) -> None:
    (phase,) = resumed(skip=7)
    assert (phase.last, phase.skipped) == (200, 7)
    assert phases.tokens_read([phase]) == {"./outputs/assets/a": 207 * 800}
    assert phase.tokens == 200 * 800


def test_a_checkpoint_with_which_a_run_begins_is_kept(run: RunDir) -> None:
    """The run that has saved it may still train, and save more."""
    needed = run.path / "checkpoint" / "step-200" / on_disk.PIN_MARKER
    found = resolve_run_settings({}, {"TFT_OUTPUTS": "outputs"}, "", "50")
    assert not needed.exists(), "nothing was submitted"
    pin_initial_checkpoint(found)
    assert needed.exists()


def test_mistakes_of_a_run_that_goes_on_are_named(run: RunDir) -> None:
    (run.path / "checkpoint" / "step-200").rename("good")
    with pytest.raises(UsageError, match="rename its directory to step-N"):
        resumed(f"--checkpoint.initial_load_path={Path('good').absolute()}", skip=10)
    with pytest.raises(UsageError, match="each dataset in a mix requires a weight"):
        resumed("--training.dataset=a,b")

    write_tokens(Path("outputs/assets/a/x"), range(5000))
    run.manifest_path.unlink()
    dataset = {"name": "a", "share": 1.0, "tokens": 4000, "read": 0}
    run.create(replace(MANIFEST, run="tft-50", tokens_per_step=800, extra_args=(), datasets=[dataset]))
    with pytest.raises(UsageError, match="had 4,000 tokens when this run started and now has 5,000"):
        resumed("--training.global_batch_size=16")


def test_only_a_run_that_goes_on_can_leave_text_out() -> None:
    with pytest.raises(UsageError, match="add --resume RUN"):
        resolve_run_settings({}, {}, "", skip_steps=7)


def test_what_a_phase_reads_is_known(run: RunDir) -> None:
    for name in "a", "b":
        write_tokens(Path("outputs/assets") / name / "tokens", [1] * 40_000)
    over = phases.serialize_phases([phases.Phase(dataset="a", seq_len=100, samples=8, last=200)])
    config = titan_config.parse_job_config(run.config, ["--training.dataset=a=1,b=3", f"--training.phases={over}"])

    reads, lines = phases.plan_data(config, 4)

    assert [(one["name"], one["read"]) for one in reads["datasets"]] == [("a", 160_000), ("b", 0)]
    assert [(phase["first"], phase["last"], phase["tokens"]) for phase in reads["phases"]] == [
        (0, 200, 160_000),
        (200, None, 0),
    ]
    assert lines == [
        "phase 2 of training starts after step 200",
        "800 steps read 320,000 tokens. By the end, the model will have read a 6.00 times, b 6.00 times",
    ]


def test_phases_are_not_written_by_hand() -> None:
    with pytest.raises(ValueError, match="is set by `submit --resume`"):
        phases.parse_phases("[3]")


@pytest.mark.parametrize(
    ("tokens", "text"), [(1, "less than 0.1% of debug"), (40, "0.4% of debug"), (15_000, "debug 1.50 times")]
)
def test_less_than_an_epoch_is_a_percentage(tokens: int, text: str) -> None:
    assert phases._format_epochs({"name": "debug", "read": 0, "share": 1.0, "tokens": 10_000}, tokens) == text
