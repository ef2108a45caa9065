"""Printed commands select their run when they are pasted into a new shell."""

import shlex
import subprocess

import pytest

from launcher.common.formatting import wrap_text
from launcher.common.run_reference import RunReference
from launcher.jobs.resume import resolve_run_settings
from launcher.run.directory import Outputs
from tests.support import resumes


@pytest.mark.parametrize("outputs", ["outputs", "outputs/ablations", "my résumé's runs"])
@pytest.mark.parametrize("exported", ["", "other"])
def test_argument_and_resume_command_select_the_run_and_its_disk(tmp_path, monkeypatch, outputs, exported):
    resumes.set_up(tmp_path, monkeypatch)
    submitted = resumes.submit()
    submitted.save(10)
    run = Outputs(tmp_path / outputs).run_for_array(1)
    run.path.parent.mkdir(parents=True, exist_ok=True)
    submitted.run.path.rename(run.path)
    monkeypatch.setenv("TFT_OUTPUTS", exported)

    (argument,) = shlex.split(run.cli_argument)
    assert (argument == "tft-1") is (outputs == "outputs" and not exported)
    for shell_outputs in ("outputs", exported or "outputs"):
        assert Outputs(tmp_path / shell_outputs).find(argument) == run

    words = shlex.split(run.resume_command)
    options = dict(zip(words[-4::2], words[-3::2], strict=True))
    settings = resolve_run_settings({"outputs": options.get("--outputs")}, {}, "", options["--resume"])
    assert settings.outputs.absolute() == tmp_path / outputs

    status_flags = shlex.split(run.reference.lighthouse_status_command.partition("lighthouse status")[2])
    assert status_flags == ([] if argument == "tft-1" else ["--outputs", str(tmp_path / outputs)])


def test_command_that_is_wider_than_the_screen_can_be_pasted():
    command = RunReference("tft-1", "/scratch/team/my runs/torchft/tft-1", is_local=True).resume_command()
    lines = wrap_text(f"Fix the error, and resume with `{command}`. That is all", 60, indent="  ")
    pasted = "\n".join(lines).split("`")[1]
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\n' {pasted}"], text=True, timeout=30)
    assert words.splitlines() == shlex.split(command)
    assert max(map(len, lines)) <= 60
