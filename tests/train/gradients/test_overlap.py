"""Each sharded model family sends most of its gradients during the backward pass."""

import gc
import os
from functools import partial
from unittest import mock

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.settings import Settings
from launcher.node.launch_spec import trainer_flags
from launcher.train.runtime.recorder import Recorder
from tests.support.data_files import write_tokens
from tests.support.early_transfers import early_share_of_sums, one_bucket_per_parameter
from tests.support.rank_processes import run_on_ranks
from tests.support.short_training import CONFIG

pytestmark = pytest.mark.torch
LLAMA = ("--model.sizes.dim=32", "--model.sizes.n_layers=4")
ON_CPU = "--experimental.custom_import=tests.train.on_cpu"


def build_components(folder, flags, rank):
    from launcher.train import titan
    from launcher.train.components import RankComponents

    os.environ.update(Settings(compare_every=0).rank_env(), LOCAL_RANK=str(rank), WORLD_SIZE="2", TFT_DEVICE="cpu")
    data = f"--training.dataset_path={folder}", "--training.seq_len=16"
    config = titan.load_config(trainer_flags(CONFIG, folder, *data, *flags))
    recorder = Recorder(None, replica=0, rank=rank, attempt=1)
    with one_bucket_per_parameter():
        return RankComponents(config, recorder, titan.ADAPTER, RankSettings.from_env())


def measure_early_share(folder, flags, rank):
    components = build_components(folder, flags, rank)
    return early_share_of_sums(components.model, components.gradients, components.batches.dummy_batch())


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(LLAMA, id="llama3"),
        pytest.param((*LLAMA, "--model.sizes.tied_embeddings"), id="tied llama3"),
        *(
            pytest.param((f"--model.name={name}", ON_CPU), id=name, marks=pytest.mark.release)
            for name in ("qwen3", "llama4", "deepseek_v3")
        ),
    ],
)
def test_most_transfers_start_during_the_backward_pass(tmp_path, flags):
    write_tokens(tmp_path / "tokens", range(2000))
    shares = run_on_ranks(2, partial(measure_early_share, tmp_path, flags))
    print(shares)
    assert min(shares) > 0.7


def hash_during_backward_pass(folder, rank):
    from launcher.data.step_layout import plan_layout
    from launcher.train.gradients.weight_hash import weight_hash

    components = build_components(folder, LLAMA, rank)
    reports, sums = components.weight_reports, components.gradients
    started = []
    sums._exchange = mock.Mock(send=lambda *_: started.append(reports._started))
    reports.schedule(1, 1)
    sums.start_step(plan_layout(2, 2), 0)
    sums.start_micro_batch(0)
    components.model.forward_backward(components.batches.dummy_batch(), 1)
    return str(started[0].weights), weight_hash(components.model.parameters())


def test_hash_of_the_weight_shards_starts_before_the_first_transfer(tmp_path):
    write_tokens(tmp_path / "tokens", range(2000))
    for reported, expected in run_on_ranks(2, partial(hash_during_backward_pass, tmp_path)):
        assert reported == expected


def count_collectable_objects(folder, rank):
    components = build_components(folder, LLAMA, rank)
    collectable = gc.get_objects()
    return len(collectable), any(each is components.model for each in collectable)


def test_garbage_collections_do_not_scan_the_objects_of_the_warm_up(tmp_path):
    write_tokens(tmp_path / "tokens", range(2000))
    for count, includes_model in run_on_ranks(2, partial(count_collectable_objects, tmp_path)):
        assert count < 1000
        assert not includes_model
