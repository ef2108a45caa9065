"""Tests of `launcher/jobs/sbatch_script.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.setting_layers import resolve_settings
from launcher.jobs.sbatch_script import (
    per_node_settings,
    read_sbatch_script,
    runs_on_each_node,
    sbatch_flags_for,
    wrap_job_script,
)


def test_wrap_job_script_prepends_default_sbatch_directives_and_adds_one_launcher_run_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script's directives override the launcher's defaults, and options override the directives."""
    monkeypatch.chdir(tmp_path)
    text = "#!/bin/bash\n#SBATCH -J train.sh\n#SBATCH --time=10\n\nsrun a\n"
    Path("job.sh").write_text(text)
    options = {"partition": "gpu", "gpus_per_node": 2, "on_alert": "mail me"}
    settings = resolve_settings(options, {}, "")
    assert sbatch_flags_for(settings, options) == ["--partition=gpu", "--gpus-per-node=2"]
    script = wrap_job_script(["bash", "job.sh", "x"], text, settings, options)
    shebang, *default_directives, name, limit, _, added, command = script.splitlines()
    assert [shebang, name, limit, command] == [text.splitlines()[number] for number in (0, 1, 2, 4)]
    assert "#SBATCH --requeue" in default_directives
    export, _, start = added.partition("; exec ")
    assert "'TFT_ON_ALERT=mail me'" in export
    assert "mail me" not in start, "other users can see the arguments of a process"
    assert added.partition("; else")[0].endswith('run --requeue --script "$0" -- bash job.sh x')


@pytest.mark.parametrize(
    ("line", "header", "has_directives"),
    [
        ("bash job.sh", "#!/bin/bash\n# a comment\n\n#SBATCH --time=10\n", True),
        ("bash -x job.sh", "#SBATCH --time=10\n", True),
        ("./job.sh", "#!/bin/bash\n#SBATCH --time=10\n", True),
        ("env A=1 bash job.sh", "#!/bin/bash\n#SBATCH --time=10\n", True),
        ("bash job.sh", "#!/bin/bash\nset -e\n#SBATCH --time=10\n", False),
        ("bash job.sh", "#!/bin/bash\n##SBATCH --time=10\n", False),
        ("torchrun --nnodes 2 job.sh", "#SBATCH --time=10\n", False),
    ],
)
def test_read_sbatch_script_detects_directives_only_in_header_of_script_run_by_a_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, header: str, has_directives: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(f"{header}true\n")
    assert bool(read_sbatch_script(line.split())) is has_directives


@pytest.mark.parametrize(
    ("lines", "command", "expected"),
    [
        ("--nodes=2", "torchrun --nnodes 2 train.py", True),
        ("-N 2", "accelerate launch \\\n  --num_machines=2 train.py", True),
        ("--nodes=2", "srun torchrun --nnodes 2 train.py", False),
        ("--nodes=2", "deepspeed --hostfile hosts train.py", False),
        ("--nodes=2", "torchrun --nnodes 1 train.py", False),
        ("--nodes=1", "torchrun --nnodes $SLURM_NNODES train.py", False),
        ("--nodes=1k", "torchrun --nnodes 1000 train.py", False),
    ],
)
def test_job_script_runs_on_each_node_only_for_multi_node_launch_without_srun(
    lines: str, command: str, expected: bool
) -> None:
    assert runs_on_each_node(f"#!/bin/bash\n#SBATCH {lines}\n{command}\n", ()) is expected


def test_indented_comment_does_not_end_sbatch_directives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    header = "#SBATCH -N 2\n  # ten minutes\n#SBATCH --time=10\n  #SBATCH --qos=ignored\n"
    script = f"#!/bin/bash\n{header}true\n"
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(script)
    assert per_node_settings(script, ())["lines"] == ["-N", "2", "--time=10"]
    assert header in wrap_job_script(["bash", "job.sh"], script, resolve_settings({}, {}), ())


def test_unmatched_quote_in_sbatch_directive_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"#SBATCH lines .*No closing quotation"):
        per_node_settings("#!/bin/bash\n#SBATCH --job-name=bob's\ntrue\n", ())


def test_job_array_is_rejected_if_script_runs_on_each_node() -> None:
    with pytest.raises(UsageError, match="requests a job array"):
        per_node_settings("#!/bin/bash\n#SBATCH -N 2 -a 0-3\ntorchrun --nnodes 2 a.py\n", ())


def test_default_directives_quote_values_with_spaces():
    settings = resolve_settings({"sbatch_flags": "--comment='a b'"}, {})
    script = wrap_job_script(["bash", "my job.sh"], "true\n", settings, ())
    assert "#SBATCH '--job-name=my job.sh'\n#SBATCH '--comment=a b'\n" in script
