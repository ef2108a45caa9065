"""Tests of the preflight checks, which reject invalid training settings and describe the run before it starts."""

from __future__ import annotations

import copy
import os
import re
import shutil
import sys
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

from launcher.common.errors import LAUNCHER, UsageError
from launcher.common.text_files import reject_empty_config
from launcher.config import titan_config
from launcher.config.setting_layers import resolve_settings
from launcher.data.tokens import INCOMPLETE_MARKER
from launcher.preflight import checks, data_rules
from launcher.preflight.checks import PreflightResult, check_training
from launcher.preflight.torchtitan_check import ModelCheckResult
from tests.support.data_files import write_checkpoint, write_tokens


@pytest.fixture(scope="module")
def default_config() -> Any:
    """Parse torchtitan's default config once, because each parse takes 0.2 s."""
    flags = ["--job.custom_config_module=torchtitan.components.ft.config"]
    return titan_config.parse_job_config(Path("/dev/null"), flags)


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, default_config: Any) -> None:
    """Change to a directory with a config, a tokenizer and token files, and install a fast config parser."""

    def parse_quickly(file: Path, flags: Sequence[str]) -> Any:
        config = copy.deepcopy(default_config)
        sections = titan_config.load_toml(file).items()
        values = {f"{name}.{key}": value for name, table in sections for key, value in table.items()}
        values |= {flag[2:].partition("=")[0]: flag.partition("=")[2] or True for flag in flags}

        for name, value in values.items():
            section, _, key = name.rpartition(".")
            target = attrgetter(section)(config)

            if key.startswith("no_"):
                key, value = key.removeprefix("no_"), False
            old = getattr(target, key)
            new = type(old)(value) if isinstance(old, int | float) else value
            setattr(target, key, new)
        return config

    monkeypatch.setattr(titan_config, "parse_job_config", parse_quickly)
    monkeypatch.chdir(tmp_path)
    Path("c.toml").write_text(
        '[model]\nhf_assets_path = "tokenizer"\n'
        '[training]\ndataset = "mine"\nlocal_batch_size = 1\nseq_len = 1024\nsteps = 1000\n'
    )
    Path("tokenizer").mkdir()
    Path("tokenizer/tokenizer.json").write_text("{}")
    write_tokens(Path("outputs/assets/mine/a"), range(1025))


def run_preflight(*flags: str, groups: int = 4, **options: object) -> PreflightResult:
    return check_training(
        resolve_settings({"config": "c.toml", "flags": list(flags), "replicas": groups, **options}, {})
    )


def test_preflight_lists_missing_tokenizer_and_data_instead_of_failing_if_needs_data_is_false() -> None:
    shutil.rmtree("tokenizer")
    shutil.rmtree("outputs")
    settings = resolve_settings({"config": "c.toml", "replicas": 4}, {})
    with pytest.raises(UsageError, match=r"no tokenizer in tokenizer .*\nno token files"):
        check_training(settings)

    training = check_training(settings, needs_data=False)
    assert training.log_lines[2].endswith("65,536 tokens a step, in 8 micro-batches")
    assert [line[:14] for line in training.data_problems] == ["no tokenizer i", "no token files"]


def test_preflight_estimates_gpu_memory_and_advises_if_model_does_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    def memory_message(gibibytes: int, **options: object) -> str:
        monkeypatch.setattr(checks, "run_model_check", lambda *args: ModelCheckResult(gpu_memory=gibibytes * 2.0**30))
        return next(line for line in run_preflight(**options).log_lines if line.startswith("memory:"))

    assert memory_message(62) == "memory: about 62 of the 79 GiB per GPU (calculated)"
    assert memory_message(0).startswith("memory: not estimated for this model and parallelism: try")
    assert "100 of the 140 GiB" in memory_message(100, gpu_type="nvidia_h200")
    assert "about 100 GiB" in memory_message(100, gpu_type="a100"), "the A100 exists with two memory sizes"
    assert ": use `--activation_checkpoint.mode=full`, or --nodes-per-replica (sbatch -N). Comb" in memory_message(100)


@pytest.mark.parametrize(
    ("step_seconds", "groups", "warns"), [(130, 4, False), (140, 4, True), (600, 4, True), (600, 1, False)]
)
def test_preflight_warns_of_steps_that_outlast_the_timeout_within_a_group(monkeypatch, step_seconds, groups, warns):
    tokens_per_gpu = 2048
    monkeypatch.setattr(checks, "run_model_check", lambda *args: ModelCheckResult(speed=tokens_per_gpu / step_seconds))
    flags = [f"--training.global_batch_size={16 * groups}", "--fault_tolerance.process_group_timeout_ms=30000"]

    def advice(*more_flags: str) -> list[str]:
        messages = run_preflight(*flags, *more_flags, groups=groups).messages
        return re.findall(r"`(--comm.init_timeout_seconds=\d+)`", "\n".join(messages))

    assert len(advice()) == warns
    assert advice(*advice()) == []


def test_preflight_of_replay_counts_only_the_tokens_of_its_batch_schedule() -> None:
    training = run_preflight("--training.steps=7", "--lr_scheduler.warmup_steps=1", batch_schedule="1:8,3:6,5:8")

    assert (
        "data: 7 steps read 425,984 tokens. By the end, the model will have read mine 416 times" in training.log_lines
    )


def test_preflight_of_valid_run_returns_exactly_the_expected_summary_messages() -> None:
    training = run_preflight("--profiling.enable_profiling", "--training.steps=7", "--lr_scheduler.warmup_steps=1")
    assert (training.method, training.steps, training.tokens_per_step) == ("hsdp", 7, 65_536)
    assert training.log_lines == (
        "model: llama3 debugmodel (c.toml)",
        "resources: 4 replica groups, each with 8 GPUs; method hsdp",
        "batch: 64 samples = 65,536 tokens a step, in 8 micro-batches",
        (
            "batch: if a replica group is lost, a step takes 1.5 times as long until it rejoins "
            "(with 2 lost, 2 times; with 3 lost, 4 times)"
        ),
        "data: 7 steps read 458,752 tokens. By the end, the model will have read mine 448 times",
        "learning rate: 0.0008 after a warmup of 1 step, and 0.000133 in the last step; weight decay 0.1",
        "validation: off: add `--validation.enable --validation.dataset NAME` to measure the loss on held-out data",
        "checkpoints: every 500 steps, keeping the latest 3",
        (
            "reproducibility: the run is not bit-reproducible, and the check for silent data corruption is off: "
            "`--debug.deterministic` enables both, but makes the steps 15 to 18% slower"
        ),
        "memory: not estimated for this model and parallelism: try a few steps first (docs/guides/models.md)",
        (
            "warning: these settings have no effect in the built-in trainer: profiling.enable_profiling "
            f"(use `{LAUNCHER} profile` to trace a rank)"
        ),
    )
    assert run_preflight(groups=0).messages == ()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (
            "--training.dataset=gone",
            r"no token files .*assets/gone \(--training.dataset\): run `.* assets --text FILES --name gone --token",
        ),
        ("--training.dataset=c4", "run `.* assets --dataset c4 --shards 8 --tokenizer tokenizer`"),
        ("--training.dataset=mine=1,gone=2", r"no token files .*assets/gone \(--training.dataset\)"),
        ("--training.dataset=mine=1,gone", r"--training.dataset: invalid dataset weight 'gone'"),
        (
            "--training.dataset_path=data/x",
            r"in data/x \(--training.dataset_path\).*--name x .*, and use outputs/assets/x, or",
        ),
        ("--validation.enable --validation.dataset=gone", r"assets/gone \(--validation.dataset\)"),
        ("--model.hf_assets_path=gone", r"no tokenizer in gone \(--model.hf_assets_path\)"),
        (
            "--model.hf_assets_path=assets/hf/Llama-3.1-8B",
            (
                "no tokenizer in .*: run `.* assets --model meta-llama/Llama-3.1-8B` on the login node, and add "
                "`--model.hf_assets_path=outputs/assets/Llama-3.1-8B`"
            ),
        ),
        ("--model.hf_assets_path=./outputs/assets/Llama-3.1-8B", "run `.* assets --model .*` on the login node$"),
        ("--model.hf_assets_path=a/Llama-3.2-1B", "run `.* assets --model meta-llama/Llama-3.2-1B` on the login node"),
        ("--checkpoint.load_step=5", "load_step is not supported: set checkpoint.initial_load_path"),
        (
            "--checkpoint.folder=x",
            "folder is not supported: remove it, because checkpoints are stored in the run directory",
        ),
        ("--training.local_batch_size=0", "training.local_batch_size must be at least 1"),
        ("--parallelism.tensor_parallel_degree=0", "tensor_parallel_degree must be at least 1"),
        ("--parallelism.tensor_parallel_degree=3", "has 8 ranks, which is not divisible by tensor_parallel_degree 3"),
        ("--training.global_batch_size=100", "x 8 data-parallel ranks = 8 samples; use 96, for example"),
        (
            "--validation.enable --validation.dataset=mine --validation.seq_len=4096",
            "validation.seq_len must not be longer than training.seq_len",
        ),
        ("--training.enable_cpu_offload", "enable_cpu_offload is not supported: use more nodes"),
        ("--lr_scheduler.total_steps=5", "must not be less than training.steps: the learning rate"),
        (
            "--debug.ordered_sums --parallelism.data_parallel_replicate_degree=4",
            "debug.ordered_sums cannot order the sums .*data_parallel_replicate_degree",
        ),
        (
            "--debug.ordered_sums --parallelism.tensor_parallel_degree=4",
            "debug.ordered_sums cannot order the sums .*tensor_parallel_degree",
        ),
        (
            "--parallelism.enable_async_tensor_parallel --parallelism.tensor_parallel_degree=16 --compile.enable",
            "enable_async_tensor_parallel requires each tensor-parallel group to be on one node: .* to a divisor of 8",
        ),
        ("--checkpoint.interval=0", "checkpoint.interval must be at least 1"),
        ("--metrics.log_freq=0", "metrics.log_freq must be at least 1"),
        ("--validation.enable --validation.dataset=mine --validation.freq=0", "validation.freq must be at least 1"),
        ("--fault_tolerance.process_group=Gloo", "process_group must be auto, gloo or nccl, not 'Gloo'"),
        ("--comm.mode=fake_backend", "comm.mode is not supported: remove it"),
        ("--job.dump_folder=x", "--job.dump_folder is reserved for the launcher: pass --outputs"),
        ("--fault_tolerance.no-enable", "for a job without replica groups, run `sbatch"),
        ("--comm.init_timeout_seconds=5", "process_group_timeout_ms must be less than comm.init"),
    ],
)
def test_preflight_rejects_invalid_flags_with_specific_error(flags: str, message: str) -> None:
    assert run_preflight("--validation.dataset=gone"), (
        "a missing validation set must be accepted while validation is off"
    )
    with pytest.raises(UsageError, match=message):
        run_preflight(*flags.split())


def test_empty_config_file_is_rejected_unless_flag_selects_model() -> None:
    Path("empty.toml").touch()
    with pytest.raises(UsageError, match=r"empty.toml is empty, .* write the file again"):
        run_preflight(config="empty.toml")
    reject_empty_config("empty.toml", {}, ["--model.flavor=debugmodel"])


def test_preflight_warns_if_min_lr_factor_looks_like_absolute_learning_rate() -> None:
    assert any("set it to 0.037" in line for line in run_preflight("--lr_scheduler.min_lr_factor=3e-5").messages)
    assert not any("min_lr_factor" in line for line in run_preflight("--lr_scheduler.min_lr_factor=0.1").messages)


def test_preflight_points_out_unused_weights_in_tokenizer_folder() -> None:
    def advice(*flags: str) -> list[str]:
        return [line.rpartition(". ")[2] for line in run_preflight(*flags).messages if "contains weights" in line]

    assert advice() == []
    Path("tokenizer/model.safetensors").touch()
    assert advice() == advice("--model.name=my:recipe") == ["To load them, add --from tokenizer"]
    assert advice("--checkpoint.initial_load_in_hf") == []
    assert advice("--checkpoint.initial_load_path=tokenizer") == []


def test_model_load_error_is_fatal_in_preflight_unless_custom_import_is_set_and_fails_to_load(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The module may need libraries that only the compute nodes have."""
    check_result = ModelCheckResult(problems=("ImportError: libcuda.so.1: no such file",), is_loaded=False)
    monkeypatch.setattr(checks, "run_model_check", lambda *args: check_result)
    note = f"warning: the model was not checked, because mine cannot be imported here: {check_result.problems[0]}"
    assert note in run_preflight("--experimental.custom_import=mine").messages
    with pytest.raises(UsageError, match="libcuda"):
        run_preflight()

    monkeypatch.setattr(checks, "run_model_check", lambda *args: check_result._replace(is_loaded=True))
    with pytest.raises(UsageError, match="libcuda"):
        run_preflight("--experimental.custom_import=mine")


def test_missing_dataset_advice_uses_configured_tokenizer_path() -> None:
    """torchtitan's download script stores the tokenizer in a different folder than `launcher assets` does."""
    Path("assets/hf").mkdir(parents=True)
    Path("tokenizer").rename("assets/hf/Llama-3.1-8B")
    with pytest.raises(UsageError, match=r"--dataset c4 --shards 8 --tokenizer assets/hf/Llama-3\.1-8B`"):
        run_preflight("--model.hf_assets_path=assets/hf/Llama-3.1-8B", "--training.dataset=c4")


def test_tokenizer_is_found_in_torchtitan_assets_folder() -> None:
    Path("assets/hf").mkdir(parents=True)
    Path("tokenizer").rename("assets/hf/tokenizer")
    training = run_preflight()
    assert training.flags[-1] == "--model.hf_assets_path=assets/hf/tokenizer"


def test_preflight_lists_settings_without_effect() -> None:
    with Path("c.toml").open("a") as file:
        file.write('[job]\ndump_folder = "mine"\n')
    lines = run_preflight("--fault_tolerance.sync_steps=7", "--training.gc_freq=5").messages
    assert (
        "warning: these settings have no effect in the built-in trainer: "
        "job.dump_folder (runs are stored in the --outputs directory), "
        "training.gc_freq, fault_tolerance.sync_steps (not used by method hsdp)"
    ) in lines

    (line,) = [line for line in run_preflight("--checkpoint.last_save_in_hf").messages if "last_save_in_hf" in line]
    assert "export` writes a Hugging Face model" in line, "the setting must produce a hint instead of an error"

    assert not any(
        "sync_steps" in line for line in run_preflight("--fault_tolerance.sync_steps=100", method="diloco").messages
    )


@pytest.mark.parametrize("home", ["~", "$HOME", "${HOME}"])
def test_home_directory_in_dataset_path_is_expanded_for_trainer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    flags = run_preflight(f"--training.dataset_path={home}/outputs/assets/mine").flags
    assert flags[-1] == f"--training.dataset_path={tmp_path}/outputs/assets/mine"


def test_validation_seq_len_and_batch_size_default_to_training_values() -> None:
    flags = ("--training.seq_len=512", "--validation.enable", "--validation.dataset=mine")
    assert run_preflight(*flags).flags[-2:] == ("--validation.seq_len=512", "--validation.local_batch_size=1")
    assert run_preflight(*flags, "--validation.seq_len=256").flags[-1] == "--validation.local_batch_size=1"


def test_preflight_rejects_a_copy_of_the_training_data_as_validation_set_and_warns_about_the_dataset_itself() -> None:
    def leakage_warnings(*sets: str) -> list[str]:
        flags = ("--validation.enable", f"--validation.dataset={','.join(sets)}")
        return [line for line in run_preflight(*flags).messages if "validation set" in line]

    write_tokens(Path("outputs/assets/copy/b"), range(1025))
    write_tokens(Path("outputs/assets/new/c"), range(1025, 0, -1))
    assert leakage_warnings("new") == []
    (warning,) = leakage_warnings("mine", "new")
    assert "set mine: 1 of 1 checked passages, such as one in outputs/assets/mine/a.bin" in warning
    with pytest.raises(UsageError, match=r"contains the validation set copy: 1 of 1 .*outputs/assets/mine/a.bin"):
        leakage_warnings("mine", "new", "copy")


def test_initial_load_path_is_rejected_unless_it_is_a_complete_compatible_checkpoint() -> None:
    def error_for(path: str) -> str:
        with pytest.raises(UsageError) as caught:
            run_preflight(f"--checkpoint.initial_load_path={path}")
        return str(caught.value)

    write_checkpoint(Path("run/checkpoint/step-5"))
    assert run_preflight("--checkpoint.initial_load_path=run/checkpoint/step-5")
    assert error_for("gone") == "folder gone does not exist (--checkpoint.initial_load_path)"
    assert "run contains several checkpoints; choose one, such as run/checkpoint/step-5" in error_for("run")

    Path("hf").mkdir()
    assert "no weights in hf; specify a folder with *.safetensors" in error_for("hf")
    Path("hf/__0_0.distcp").touch()
    assert "incomplete checkpoint hf: .metadata is missing. `cp hf/*` skips hidden files" in error_for("hf")

    write_checkpoint(Path("titan/step-5"), "layers.0.weight")
    assert run_preflight("--checkpoint.initial_load_path=titan/step-5", "--checkpoint.initial_load_model_only")
    full_state_flag = "--checkpoint.no_initial_load_model_only"
    with pytest.raises(UsageError, match=r"titan/step-5 contains only weights: .*\(--from titan/step-5\)"):
        run_preflight("--checkpoint.initial_load_path=titan/step-5", full_state_flag)

    Path("run/checkpoint/step-5/__0_0.distcp").unlink()
    assert "step-5 is incomplete: shard __0_0.distcp is missing" in error_for("run/checkpoint/step-5")

    metadata = Path("run/checkpoint/step-5/.metadata")
    metadata.write_bytes(metadata.read_bytes().replace(b"model.a", b"tok_emb"))
    assert "was saved by another trainer" in error_for("run/checkpoint/step-5")


def test_seed_above_32_bits_is_rejected() -> None:
    with Path("c.toml").open("a") as file:
        file.write("[debug]\nseed = 4294967296\n")
    with pytest.raises(UsageError, match=r"debug\.seed must be at most 4294967295, not 4294967296"):
        run_preflight()


def test_keep_every_is_rejected_unless_multiple_of_checkpoint_and_diloco_sync_intervals() -> None:
    assert run_preflight(keep_every=1000)
    with pytest.raises(UsageError, match=r"no checkpoint is saved every 700 steps .*checkpoint.interval \(500\)"):
        run_preflight(keep_every=700)
    with pytest.raises(UsageError, match=r"no checkpoint is saved every 500 steps .*sync_steps \(200\)"):
        run_preflight("--fault_tolerance.sync_steps=200", keep_every=500, method="diloco")


def test_preflight_rejects_more_groups_than_micro_batches_and_rejects_diloco_with_float8_sums() -> None:
    with pytest.raises(UsageError, match=r"micro-batches \(8\) for 16 replica groups.*global_batch_size=128`"):
        run_preflight(groups=16)
    with pytest.raises(UsageError, match="some would be idle"):
        run_preflight(groups=16, method="diloco")
    with pytest.raises(UsageError, match="but diloco exchanges none"):
        run_preflight(method="diloco", sums="float8")
    assert run_preflight("--training.global_batch_size=128", groups=16).micro_batches == 16


def test_preflight_reports_all_errors_at_once() -> None:
    with pytest.raises(UsageError, match=r"no tokenizer in gone.*\n.*global_batch_size \(7\)"):
        run_preflight("--model.hf_assets_path=gone", "--training.global_batch_size=7")


def test_float8_requires_torchao_unless_container_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torchao", None)  # Make torchao appear to be missing.
    Path("c.toml").write_text(
        Path("c.toml").read_text().replace("[training]", 'converters = ["quantize.linear.float8"]\n[training]')
    )
    with pytest.raises(UsageError, match=r"quantize.linear.float8 .* needs torchao: run `.*/bin/pip install torchao`"):
        run_preflight(environment=sys.prefix)
    assert run_preflight(environment=sys.prefix, container="image.sif"), "the container may provide torchao"


def test_float8_gets_compile_hint_and_its_all_gather_is_rejected_with_scaling_recipe_or_diloco() -> None:
    Path("c.toml").write_text(
        Path("c.toml").read_text().replace("[training]", 'converters = ["quantize.linear.float8"]\n[training]')
    )
    fsdp, recipe = (
        "--quantize.linear.float8.enable_fsdp_float8_all_gather",
        "--quantize.linear.float8.recipe_name=rowwise",
    )
    hint = "warning: float8 and mxfp8 speed up only a compiled model: add --compile.enable"
    assert hint in run_preflight(fsdp, container="image.sif").messages
    assert hint not in run_preflight(recipe, "--compile.enable", container="image.sif").messages
    with pytest.raises(UsageError, match="all_gather cannot be used with a recipe_name"):
        run_preflight(fsdp, recipe, container="image.sif")
    with pytest.raises(UsageError, match="all_gather cannot be used with method diloco"):
        run_preflight(fsdp, container="image.sif", method="diloco")


def test_training_from_scratch_defaults_to_dataset_tokenizer_and_mismatched_tokenizer_is_rejected() -> None:
    dataset_tokenizer = Path("outputs/assets/mine/tokenizer/tokenizer.json")
    dataset_tokenizer.parent.mkdir()
    dataset_tokenizer.write_text("[]")
    training = run_preflight()
    assert training.flags[-1] == "--model.hf_assets_path=outputs/assets/mine/tokenizer"
    assert "data: using the dataset's tokenizer: outputs/assets/mine/tokenizer" in training.log_lines

    with pytest.raises(UsageError, match="created with a different tokenizer than tokenizer/tok"):
        run_preflight("--model.hf_assets_path=tokenizer")
    write_checkpoint(Path("run/checkpoint/step-5"))
    with pytest.raises(UsageError, match="created with a different tokenizer than tokenizer/tok"):
        run_preflight("--checkpoint.initial_load_path=run/checkpoint/step-5")


def test_dataset_with_incomplete_marker_is_rejected() -> None:
    marker = Path("outputs/assets/mine") / INCOMPLETE_MARKER
    marker.touch()
    with pytest.raises(UsageError, match=r"mine is incomplete: wait for .* to finish"):
        run_preflight()


def test_truncated_token_file_is_rejected() -> None:
    os.truncate("outputs/assets/mine/a.bin", 4)
    with pytest.raises(UsageError, match=r"a\.bin has 4 bytes, expected 2050.* \(training.dataset in c.toml\)"):
        run_preflight()


@pytest.mark.parametrize("content", ['\ufeff{"eos_token": "</s>"}', '{"eos_token": "</'])
def test_tokenizer_config_with_bom_or_invalid_json_is_rejected(content: str) -> None:
    Path("tokenizer/tokenizer_config.json").write_text(content)
    with pytest.raises(UsageError, match=r"tokenizer_config\.json cannot be read .* save the file as plain UTF-8"):
        run_preflight()


def test_tokenizer_path_that_is_a_file_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"no tokenizer in c\.toml"):
        run_preflight("--model.hf_assets_path=c.toml")


def test_unreadable_tokenizer_config_is_rejected() -> None:
    Path("tokenizer/tokenizer_config.json").mkdir()
    with pytest.raises(UsageError, match=r"tokenizer_config\.json cannot be read"):
        run_preflight()


def test_zero_diloco_fragments_are_rejected_even_if_sync_steps_is_not_set() -> None:
    with pytest.raises(UsageError, match=r"num_fragments \(0\)"):
        run_preflight("--training.steps=10000", "--fault_tolerance.num_fragments=0", method="diloco")


def test_dataset_shorter_than_one_sample_is_rejected() -> None:
    run_preflight("--training.seq_len=1024")
    with pytest.raises(UsageError, match=r"mine has 1,025 tokens, but one sample needs 1,026: add data"):
        run_preflight("--training.seq_len=1025")
    with pytest.raises(UsageError, match="one sample needs"):
        run_preflight("--training.seq_len=4096", "--validation.enable", "--validation.dataset=mine")


def test_token_ids_outside_model_vocabulary_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model's vocabulary has 2,048 tokens."""
    write_tokens(Path("outputs/assets/mine/b"), [*[1] * 5100, 2047, *[1] * 5000])
    assert run_preflight()
    write_tokens(Path("outputs/assets/mine/b"), [*[1] * 5100, 2048, *[1] * 5000])
    with pytest.raises(
        UsageError, match="token IDs up to 2,048, but the model's vocabulary has only 2,048 tokens: import"
    ):
        run_preflight()

    monkeypatch.setattr(data_rules, "SCAN_WINDOW_TOKENS", 10)
    assert run_preflight(), "only parts of a large file are scanned"
    Path("outputs/assets/mine/b.source").write_text('{"largest": 2049}')
    with pytest.raises(UsageError, match="token IDs up to 2,049"):
        run_preflight()


def test_only_a_fixed_number_of_foreign_token_files_is_scanned_from_all_parts_of_the_dataset(monkeypatch):
    for number in range(300):
        write_tokens(Path(f"outputs/assets/mine/{number:03}"), [1, 2048 if number > 280 else 2])
    scanned = []
    scan = data_rules._scan_for_max_token_id
    monkeypatch.setattr(data_rules, "_scan_for_max_token_id", lambda file: scanned.append(file) or scan(file))
    with pytest.raises(UsageError, match="token IDs up to 2,048"):
        run_preflight()
    assert len(scanned) <= data_rules.MAX_SCANNED_FILES


def test_preflight_warns_about_gloo_process_group_only_for_gpu_runs() -> None:
    assert not any("over TCP" in line for line in run_preflight().messages)
    assert any("over TCP" in line for line in run_preflight("--fault_tolerance.process_group=gloo").messages)
    assert not any(
        "over TCP" in line for line in run_preflight("--fault_tolerance.process_group=gloo", device="cpu").messages
    )


def test_pipeline_stages_do_not_count_as_data_parallel_ranks_and_diloco_rejects_them() -> None:
    flags = ("--parallelism.pipeline_parallel_degree=2", "--training.local_batch_size=2")
    assert run_preflight(*flags).log_lines[2].startswith("batch: 64 samples = 65,536 tokens a step, in 8 micro-batches")
    with pytest.raises(UsageError, match="method diloco does not support pipeline parallelism: use hsdp"):
        run_preflight(*flags, method="diloco")


class TestMethods:
    def test_diloco_method_adds_only_trainer_flags_that_user_did_not_set(self) -> None:
        training = run_preflight("--training.steps=40", "--fault_tolerance.sync_steps=20", method="diloco")
        assert training.flags == (
            "--fault_tolerance.process_group=auto",
            "--job.custom_config_module=torchtitan.components.ft.config",
            "--training.steps=40",
            "--fault_tolerance.sync_steps=20",
            "--checkpoint.enable",
            "--checkpoint.keep_latest_k=3",
            "--fault_tolerance.semi_sync_method=diloco",
        )
        assert (training.sync_every, len(training.log_lines)) == (20, 10)

    def test_config_file_selects_semi_sync_method_and_must_match_method_option(self) -> None:
        with Path("c.toml").open("a") as file:
            file.write('[fault_tolerance]\nsemi_sync_method = "local_sgd"\n')
        assert run_preflight().method == "local-sgd"
        with pytest.raises(UsageError, match="semi_sync_method does not match method hsdp"):
            run_preflight(method="hsdp")

    @pytest.mark.parametrize(
        ("method", "flags", "message"),
        [
            ("diloco", "num_fragments=3", r"sync_steps \(100\) must be a multiple of num_frag.* \(3\)"),
            ("diloco", "num_fragments=4 fragment_sync_delay=25", "fragment_sync_delay must be at least 0 and less"),
            ("diloco", "fragment_update_alpha=1.5", "from 0 to 1"),
            ("diloco", "sync_steps=7", "the updates after the last sync"),
            ("diloco", "should_quantize", "needs the process group nccl"),
            ("local-sgd", "num_fragments=2", "require method diloco"),
        ],
    )
    def test_preflight_rejects_invalid_diloco_and_local_sgd_flags(self, method: str, flags: str, message: str) -> None:
        with pytest.raises(UsageError, match=message):
            run_preflight(*(f"--fault_tolerance.{flag}" for flag in flags.split()), method=method,
                    ranks_per_node=8)  # fmt: skip

    @pytest.mark.parametrize(("steps", "sync_interval"), [(40, 40), (1000, 100), (250, 50), (997, 100)])
    def test_default_diloco_sync_interval_divides_total_steps_or_run_is_rejected(
        self, steps: int, sync_interval: int
    ) -> None:
        if steps % sync_interval:
            with pytest.raises(UsageError, match="must be a multiple of sync_steps"):
                run_preflight(f"--training.steps={steps}", method="diloco")
        else:
            assert run_preflight(f"--training.steps={steps}", method="diloco").sync_every == sync_interval

    def test_ddp_counts_one_gpu_per_replica_group_and_rejects_multi_node_groups(self) -> None:
        assert run_preflight(method="ddp", ranks_per_node=8).tokens_per_step == 8 * 1024
        with pytest.raises(UsageError, match="ddp, a replica group is one GPU, not 2: add --nodes-per-replica 1"):
            run_preflight(method="ddp", nodes_per_replica=2)


@pytest.mark.parametrize(
    ("flags", "options", "expected", "is_checked"),
    [
        ((), {}, r"not bit-reproducible, and .* is off: `--debug.deterministic` enables both", False),
        ((), {"groups": 1}, r"not bit-reproducible \(that requires `--debug.deterministic`\)", False),
        ((), {"device": "cpu"}, r"is bit-reproducible, and .* runs every 64 steps", True),
        ((), {"device": "cpu", "groups": 1}, r"is bit-reproducible, .* off \(it requires at least two", False),
        (("--debug.deterministic",), {}, r"is bit-reproducible, and .* runs every 64 steps", True),
        (("--debug.deterministic", "--debug.deterministic_warn_only"), {}, r"not bit-reproducible \(debug.det", True),
        (("--debug.deterministic",), {"method": "diloco"}, r"not bit-reproducible .* off \(method diloco", False),
    ],
)
def test_preflight_states_reproducibility_and_warns_if_compare_every_is_set_but_sdc_check_is_off(
    flags: tuple[str, ...], options: dict[str, Any], expected: str, is_checked: bool
) -> None:
    messages = "\n".join(run_preflight(*flags, compare_every=64, **options).log_lines)
    assert re.search(expected, messages)
    assert ("warning: --compare-every 64 has no effect" in messages) is not is_checked


@pytest.mark.parametrize("options", [{}, {"compare_every": 0}])
def test_default_or_zero_compare_every_gets_no_warning_that_it_has_no_effect(options: dict[str, Any]) -> None:
    assert "has no effect" not in "\n".join(run_preflight(**options).messages)
