"""The ranks of `doctor`'s and `gpu-check`'s jobs run behind a gate."""

import os
import subprocess
import sys
from functools import partial
from unittest import mock

import pytest
import torch.distributed as dist

from launcher.common.network import free_port
from launcher.config.setting_layers import resolve_settings
from launcher.tools import probe, torch_probe
from launcher.tools.gpu_check import rank_pool
from launcher.tools.gpu_check.check_context import CheckContext, CheckRequest
from launcher.tools.gpu_check.machine import Machine
from tests.support.gates import create_key
from tests.support.ordinary_clients import is_served
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_in_processes

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def is_group_store_open():
    return is_served("127.0.0.1", int(os.environ["MASTER_PORT"]))


def run_probe(key_file, _):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()), GLOO_SOCKET_IFNAME="lo")
    results = []
    dist.barrier = lambda: results.append(is_group_store_open())
    torch_probe.measure_bandwidth(0, "gloo", 1, 1, 0, with_heal=False, key_file=key_file)
    return results


def test_store_of_doctors_probe_is_open_only_without_a_key(tmp_path):
    assert run_in_processes(1, partial(run_probe, "")) == [[True]]
    assert run_in_processes(1, partial(run_probe, create_key(tmp_path))) == [[False]]


@pytest.mark.parametrize("options", [{}, {"script": "train.py"}])
def test_doctor_passes_the_key_of_its_job_to_the_probe(tmp_path, monkeypatch, options):
    settings = resolve_settings({"replicas": 2, "outputs": tmp_path, **options}, {})
    monkeypatch.setattr(os, "environ", {"SLURM_NNODES": "2", "SLURM_JOB_NAME": "doctor"})
    monkeypatch.setattr(subprocess, "Popen", mock.MagicMock())
    with pytest.raises(SystemExit):
        probe.run_torch_probe_and_exit(settings, [], "gloo")
    (command,) = subprocess.Popen.call_args.args
    assert command[-2:] == ["--key", str(probe.key_path(settings, "doctor"))]


def join_and_call_store():
    dist.init_process_group("gloo")
    is_open = is_group_store_open()
    dist.barrier()
    return is_open


def call_in_gpu_check_ranks(outputs):
    context = CheckContext(CheckRequest((), "cpu", outputs, interface="lo"), Machine())
    return rank_pool.call_in_ranks(context, join_and_call_store, ranks=1, seconds=100, env={}, is_one_job=True)


@pytest.mark.release
def test_store_of_gpu_checks_ranks_is_closed(tmp_path):
    """The check runs in another process, because it changes the environment and the fork server."""
    code = f"import pathlib, {__name__} as test; print(test.call_in_gpu_check_ranks(pathlib.Path({str(tmp_path)!r})))"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=REPOSITORY, text=True, timeout=110)
    assert output.splitlines()[-1] == "([False], [False])"
