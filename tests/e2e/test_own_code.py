"""The changes and commands of docs/guides/extending.md work with sharded replica groups that fail."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher import Run
from tests.support.paths import REPOSITORY
from tests.support.processes import rank_of
from tests.support.slurm_training import recorded_results
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

pytestmark = pytest.mark.timeout(600)

GROWING_BUFFER = """
import torch
from launcher.train.metrics.callbacks import after_step

@after_step
def add_cache(step):
    if torch.distributed.get_rank() == 1:
        step.model_parts[0].register_buffer("cache", torch.zeros(3), persistent=False)
"""
BUGGY_OPTIMIZER = """import tiny_llama, torch
torch.optim.AdamW.step = lambda self: 1 / 0
"""
#: This exceeds the stall timeout, and the groups differ by more than the all-reduce timeout.
SLOW_CALLBACK = """
import time, torch
from launcher.train.metrics.callbacks import after_step
from launcher.train.runtime.recorder import recorder

@after_step
def score(step):
    if step.step == 5 and torch.distributed.get_rank() == 0:
        time.sleep(130 if recorder().replica else 90)
"""


def documented_command(heading: str) -> str:
    section = (REPOSITORY / "docs/guides/extending.md").read_text().partition(f"## {heading}\n")[2]
    return re.findall(r"```bash\n(.*?)\n```", section, re.DOTALL)[0]


@contextlib.contextmanager
def training(workspace: Workspace, folder: Path, module: str, *options: str) -> Iterator[Terminal]:
    """Train two groups of two ranks with a module that has the given text."""
    (folder / "mine.py").write_text(f"import tiny_llama\n{module}")
    shell = workspace.with_env({"PYTHONPATH": str(folder), "TFT_MIN_STEP_SECONDS": "0.5"})
    sizes = "--replicas=2", "--ranks-per-node=2", "--device=cpu"
    flags = "--experimental.custom_import=mine", "--training.steps=5000", "--fault_tolerance.sync_steps=2"
    terminal = Terminal(shell, folder / "terminal", "configs/debug-cpu.toml", *sizes, *options, "--", *flags)
    try:
        run = Run(terminal.run())
        eventually(lambda: run.status()["step"] >= 3, 180, "both groups train", interval=1)
        yield terminal
    finally:
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait_for_exit(120)


def test_rehearsal_of_all_six_changes_reaches_the_weights_of_an_undisturbed_run(workspace: Workspace) -> None:
    command = f"{documented_command('Rehearse a failure')} --model.flavor debugmodel"
    output = workspace.sh("bash", "-c", command, timeout=400)
    assert re.search(r"PASSED: both runs have the fingerprint [0-9a-f]{8}", output)

    disturbed = workspace.outputs.find(Path(re.findall(r"training in (\S+)", output)[0]).name)
    log = disturbed.log(0, "out").read_text()
    assert "sample after step 2: 'The" in log
    assert "own metrics after step 2: weight_norm = " in log
    assert '"kind":"heal"' in disturbed.events(1).read_text()


@pytest.mark.release
def test_rehearsal_prints_the_traceback_of_a_crash_and_leaves_a_failed_run(workspace: Workspace) -> None:
    (workspace.root / "buggy.py").write_text(BUGGY_OPTIMIZER)
    command = (
        "python examples/rehearse.py --experimental.custom_import buggy --training.max_norm 0 2>&1; echo exit code $?"
    )
    output = workspace.sh("bash", "-c", command, timeout=200)
    assert re.search(
        r'gradients are not clipped.*buggy.py", line 2.*ZeroDivisionError.*FAILED: .*exit code 1', output, re.DOTALL
    )
    assert Run(workspace.outputs.find(None)).status()["verdict"] == "failed"


@pytest.mark.release
def test_documented_command_stops_at_a_breakpoint(workspace: Workspace) -> None:
    (workspace.root / "my_module.py").write_text(
        "import tiny_llama\nfrom launcher.train.metrics.callbacks import after_step\n"
        "@after_step\ndef stop(step):\n    breakpoint()\n"
    )
    command = f"printf 'p step.step + 41\\ncontinue\\n' | {documented_command('Use a debugger')} --training.steps 1"
    output = workspace.sh("bash", "-c", command, timeout=120)
    assert "(Pdb) 42" in output
    assert "fingerprint of the weights after step 1" in output


@pytest.mark.release
@pytest.mark.parametrize("option", ["--method=hsdp", "--method=diloco"])
def test_killed_group_heals_although_callbacks_run_the_model(workspace: Workspace, tmp_path: Path, option: str) -> None:
    module = (REPOSITORY / "tests/support/unruly_callbacks.py").read_text()
    with training(workspace, tmp_path, module, option) as terminal:
        run = terminal.run()
        assert "verdict: PASSED" in workspace.launcher("drill", "kill-rank", run.name, "--yes", timeout=200)
    assert "mean_logit = " in run.log(1, "out").read_text()
    assert {len(hashes) for hashes in recorded_results(run)["hash"].values()} == {2}, "one hash per shard"


@pytest.mark.release
def test_slow_callback_causes_no_incident_and_no_alarm(workspace: Workspace, tmp_path: Path) -> None:
    with training(workspace, tmp_path, SLOW_CALLBACK) as terminal:
        run = Run(terminal.run())
        while (status := run.status())["step"] < 12:
            assert (status["verdict"], status["incidents"]) == ("healthy", []), status["findings"]
            time.sleep(2)
        assert '"committed":false' not in terminal.run().events(0).read_text()


@pytest.mark.release
def test_tensor_that_one_rank_added_is_named_without_blaming_the_node(workspace: Workspace, tmp_path: Path) -> None:
    with training(workspace, tmp_path, GROWING_BUFFER) as terminal:
        rank_of(terminal.run(), 1).kill()
        terminal.wait_for_output("cache is missing", 120)
        run = Run(terminal.run())
        step = run.status()["step"]
        eventually(lambda: run.status()["step"] > step + 3, 60, "the other group trains", interval=1)
        events = terminal.run().events(1).read_text()
    assert '"cause":"MISMATCH"' in events
    assert "failures on" not in events


@pytest.mark.release
def test_export_of_the_example_needs_as_llama_even_after_an_edit(workspace: Workspace) -> None:
    module = workspace.root / "edited_later.py"
    module.write_text((REPOSITORY / "examples/my_training.py").read_text())
    options = "configs/debug-cpu.toml", "--cluster=local", "--device=cpu", "--replicas=1", "--ranks-per-node=1"
    model = "--experimental.custom_import=edited_later", "--model.name=capped_llama", "--model.flavor=debugmodel"
    workspace.launcher("submit", *options, "--", *model, "--training.steps=2", "--checkpoint.enable", timeout=200)
    folder = workspace.outputs.find(None).exports / "step-2"
    module.write_text(module.read_text().replace("def forward(", "def unused("))

    output = workspace.sh("bash", "-c", "python -m launcher export 2>&1; echo exit code $?", timeout=200)
    assert re.search(r"has custom code .*--as-llama.*exit code 2", output, re.DOTALL)
    assert [file.name for file in folder.glob("config*")] == ["config.llama.json"]
    assert (folder / "model.safetensors").is_file()
    workspace.launcher("export", "--as-llama", timeout=200)
    assert [file.name for file in folder.glob("config*")] == ["config.json"]
