"""The demo must not change the packages of a machine that belongs to a cluster."""

import contextlib
import os
import shutil

import pytest

from launcher.common.errors import KitError
from launcher.tools import demo, sandbox


@pytest.mark.parametrize("sign", ["sbatch", "slurmd", "slurm.conf"])
def test_demo_installs_nothing_next_to_the_slurm_of_a_site(tmp_path, monkeypatch, sign):
    (tmp_path / sign).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(demo, "SLURM_CONFIGS", [tmp_path / "slurm.conf"])
    monkeypatch.setattr(demo, "install", pytest.fail)
    with pytest.raises(KitError, match="the demo installs nothing on a machine that has Slurm"):
        demo.start_slurm(contextlib.ExitStack())


def test_installation_forbids_apt_to_remove_packages(tmp_path, monkeypatch):
    apt = tmp_path / "apt-get"
    apt.write_text(f'#!/bin/sh\necho "$*" >{tmp_path}/arguments\n')
    apt.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(sandbox, "prevent_service_start", contextlib.nullcontext)
    assert shutil.which("apt-get") == str(apt)
    sandbox.install()
    assert "--no-remove" in (tmp_path / "arguments").read_text().split()
