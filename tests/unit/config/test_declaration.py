"""A setting's declaration alone decides whether it is stored, inherited on a resume and passed to the ranks."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.config import stored_settings
from launcher.config.declaration import Inherited, Stored, setting
from launcher.config.settings import DECLARATIONS, Settings
from tests.support.paths import REPOSITORY
from tests.support.rank_fields import assert_rank_fields_are_current
from tests.support.runs import MANIFEST

NEW_DECLARATIONS = """
    shared: float = setting(1.0, "text", stored=Stored.RECORDED, inherited=Inherited.ALWAYS, to_ranks=True)
    personal: str = setting("", "text", to_ranks=True)
    compared: int = setting(7, "text", stored=Stored.RECORDED, inherited=Inherited.NEVER, to_ranks=True)
"""
GENERATE = "from tests.support import rank_fields; rank_fields.assert_rank_fields_are_current()"
SUBMIT_AND_RESUME = """
import json, pathlib, pytest
from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.sbatch_inputs import to_task_env
from launcher.config.setting_layers import read_task_settings
from launcher.jobs.resume import resolve_run_settings
from launcher.node.launch_spec import common_environment
from tests.support import resumes

def values_in_rank(**source):
    task_env = to_task_env(resolve_run_settings({}, {}, "", **source), {})
    rank = RankSettings.from_env(common_environment({}, read_task_settings(task_env)))
    return rank.shared, rank.personal, rank.compared

resumes.set_up(pathlib.Path.cwd(), pytest.MonkeyPatch())
run = resumes.submit(shared="2.5", personal="mine", compared="9")
run.save(10)
results = {"plan": resumes.submit(resume=run.name).text, "own": values_in_rank(resume=run.name)}
run.edit_manifest(submitted_by="another user")
results |= {"other": values_in_rank(resume=run.name), "replay": values_in_rank(replay=run.name)}
run.make_released()
print(json.dumps(results | {"older": values_in_rank(resume=run.name)}))
"""


def test_rank_fields_match_the_declarations() -> None:
    assert_rank_fields_are_current()


def test_new_settings_need_only_declarations_to_reach_the_ranks_of_a_resumed_run(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "launcher", tmp_path / "launcher", symlinks=True)
    source = tmp_path / "launcher/config/settings.py"
    before, after = source.read_text().split("    # Lighthouse.\n")
    source.write_text(before + NEW_DECLARATIONS + after)
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "REWRITE_GOLDEN": "1"}

    subprocess.run([sys.executable, "-c", GENERATE], cwd=tmp_path, env=env, check=True, timeout=60)
    output = subprocess.check_output([sys.executable, "-c", SUBMIT_AND_RESUME], cwd=tmp_path, env=env, timeout=60)

    results = json.loads(output)
    assert "--compared changes from 9 to 7" in results.pop("plan")
    assert results == {"own": [2.5, "mine", 7], "other": [2.5, "", 7], "replay": [2.5, "", 7], "older": [1.0, "", 7]}


def test_settings_stay_under_their_released_manifest_keys() -> None:
    settings = Settings(
        device="cuda", gpus_per_node=4, gpu_type="h100", partition="p", account="a", qos="q", time_limit="5"
    )
    released = {
        "compare_every": 256,
        "keep_every": 0,
        "after_checkpoint": "",
        "on_alert": "",
        "hardware": {"device": "cuda", "gpus_per_node": 4, "gpu_type": "h100", "partition": "p"},
        "slurm_requests": {"partition": "p", "account": "a", "qos": "granted", "time_limit": "5"},
    }

    assert stored_settings.manifest_fields(settings, {"qos": "granted"}).items() >= released.items()
    assert stored_settings.recorded_values(settings).items() >= {"sums": "exact", "max_skipped_steps": 0}.items()


def test_resume_reads_back_exactly_the_settings_that_are_declared_as_compared() -> None:
    settings = Settings()
    fields = stored_settings.manifest_fields(settings, {})
    manifest = replace(MANIFEST, recorded=stored_settings.recorded_values(settings), **fields)
    places = Stored.RECORDED | Stored.OWN_FIELD | Stored.CONVERTED

    declared = {name for name, declaration in DECLARATIONS.items() if declaration.stored & places}
    assert stored_settings.compared_settings(manifest).keys() == declared


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"inherited": Inherited.ALWAYS}, "must be stored"),
        ({"to_ranks": True, "variable": ""}, "through its variable"),
    ],
)
def test_contradictory_declaration_is_rejected(arguments: dict, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        setting(0, **arguments)
