"""A recipe logs the same metrics as a TOML config."""

from types import SimpleNamespace

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from tests.support.data_files import write_tokens
from tests.support.recipes import LLAMA, recipe_flags

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # torch warns about torchtitan's models.


def test_tensorboard_gets_the_speed_and_memory_of_each_step_in_a_folder_of_the_group(titan, tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    from launcher.train.metrics.metric_loggers import StepMetrics

    write_tokens(tmp_path / "tokens", range(200))
    flags = f"--training.dataset_path={tmp_path}", f"--job.dump_folder={tmp_path}", "--metrics.enable_tensorboard"
    group = "--fault_tolerance.enable", "--fault_tolerance.replica_id=1"
    config = titan.load_config(recipe_flags(LLAMA, *flags, *group))
    model = titan.TitanModel(config, 0, RankSettings())
    model.device = SimpleNamespace(type="cuda")  # A GPU whose peak FLOPS torchtitan does not list.
    events = []
    metrics = titan.TitanMetrics(config, model, SimpleNamespace(rank=0, replica=1, record=events.append))

    timing = SimpleNamespace(micro_batches=2, seconds={"read": 0.25}, seconds_per_micro_batch=1.0)
    for step in (1, 2):
        metrics.log(step, StepMetrics(5.0 - step, 5.0, 1.0, 1e-3, 2, 256 * step), timing)
        metrics.log_validation(step, {"c4": 6.0}, 128)
    metrics.close()

    (folder,) = tmp_path.glob("tb/*/replica_1")
    written = EventAccumulator(str(folder)).Reload()
    values = {name: [row.value for row in written.Scalars(name)] for name in written.Tags()["scalars"]}
    assert values["loss_metrics/global_avg_loss"] == [4.0, 3.0]
    assert values["time_metrics/data_loading(s)"] == [0.25, 0.25]
    assert values["validation_metrics/loss"] == [6.0, 6.0]
    assert {"time_metrics/end_to_end(s)", "memory/max_active(GiB)", "validation_metrics/throughput(tps)"} <= {*values}
    speeds = zip(values["throughput(tps)"], values["time_metrics/end_to_end(s)"], strict=True)
    tokens = [rate * seconds for rate, seconds in speeds]
    assert tokens == pytest.approx([256, 256], rel=1e-4)
    assert [event.mfu for event in events] == [None, None]
