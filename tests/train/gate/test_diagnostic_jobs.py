"""The ranks of `doctor`'s and `gpu-check`'s jobs run behind a gate."""

import json
import os
import subprocess
import sys
from collections import ChainMap
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch.distributed as dist

from launcher.common import loopback
from launcher.common.network import free_port
from launcher.common.protocol import secret
from launcher.config.setting_layers import resolve_settings
from launcher.tools import probe, probe_job
from launcher.tools.check_result import FAILED
from launcher.tools.gpu_check import rank_pool, script_checks
from launcher.tools.gpu_check.check_context import CheckContext, CheckRequest
from launcher.tools.gpu_check.machine import Machine
from launcher.tools.gpu_check.script_progress import ScriptProgress
from launcher.train import rank
from launcher.train.gate.process import ROUTE_HOST
from tests.support.ordinary_clients import is_served
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def is_group_store_open():
    return is_served("127.0.0.1", int(os.environ["MASTER_PORT"]))


#: Before its last barrier, rank 0 reports whether the store and its door serve an ordinary client.
OBSERVER = """
import json, os, sys

if "--multiprocessing-fork" in sys.orig_argv:
    import psutil, torch.distributed as dist
    from tests.support.ordinary_clients import is_served

    def observe(barrier=dist.barrier):
        if dist.get_rank() == 0:
            ports = [each.laddr.port for each in psutil.Process().net_connections() if each.status == "LISTEN"]
            (port,) = [port for port in ports if is_served("127.0.0.2", port)]  # This is the owner's route.
            served = [is_served("127.0.0.1", each) for each in (port, int(os.environ["MASTER_PORT"]))]
            print(json.dumps({"served": served, "ras": os.environ["NCCL_RAS_ENABLE"]}), flush=True)
        barrier()

    dist.barrier = observe
"""
NODE = """
import json, sys
from launcher.config.setting_layers import resolve_settings
from launcher.tools import probe

probe.run_torch_probe_and_exit(resolve_settings(json.loads(sys.argv[1]), {}), [], "gloo")
"""
OWN_PYTHON = {"script": "train.py", "command": "1", "python": sys.executable}


def probe_two_nodes(folder, options):
    """Run the network test as two nodes would, and return the first node's facts."""
    options = {"replicas": 2, "device": "cpu", "ranks_per_node": 1, "outputs": str(folder), **options}
    key_file = probe.key_path(resolve_settings(options, {}), "doctor")
    key_file.parent.mkdir()
    secret.create(key_file)
    (folder / "sitecustomize.py").write_text(OBSERVER)
    env = os.environ | {"SLURM_NNODES": "2", "SLURM_JOB_NAME": "doctor", "PYTHONPATH": f"{folder}:{REPOSITORY}"}
    env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}

    def run_node(node):
        argv = [sys.executable, "-c", NODE, json.dumps(options)]
        return subprocess.check_output(argv, env=env | {"SLURM_NODEID": str(node)}, text=True, timeout=110)

    with ThreadPoolExecutor() as pool:
        first, _ = pool.map(run_node, range(2))
    return read_facts(first)


def read_facts(output):
    lines = [line for line in output.splitlines() if line.startswith(probe.FACTS_PREFIX)]
    return ChainMap(*(json.loads(line.removeprefix(probe.FACTS_PREFIX)) for line in lines))


@pytest.mark.parametrize(
    ("options", "is_server_open"),
    [
        pytest.param(OWN_PYTHON, False, id="own command"),
        pytest.param({}, False, id="built-in trainer", marks=pytest.mark.release),
        pytest.param(OWN_PYTHON | {"trust_local_users": "on"}, True, id="trusted users", marks=pytest.mark.release),
    ],
)
def test_store_of_doctors_network_test_serves_only_its_ranks(tmp_path, options, is_server_open):
    facts = probe_two_nodes(tmp_path, options)
    assert facts["bytes_per_second"]["gloo"] > 0
    assert facts["served"] == [is_server_open, False]
    assert facts["ras"] == "0"


def test_doctor_tests_torch_but_opens_no_port_if_the_kernel_cannot_protect_it(tmp_path, monkeypatch, capsys):
    settings = resolve_settings({"device": "cpu", "ranks_per_node": 2, "outputs": tmp_path, **OWN_PYTHON}, {})
    monkeypatch.setattr(os, "environ", os.environ | {"SLURM_NNODES": "1", "SLURM_JOB_NAME": "doctor"})
    monkeypatch.setattr(secret, "read", lambda path: b"key")
    monkeypatch.setattr(loopback, "require_tcp_key", lambda sock, key: None)
    with pytest.raises(SystemExit):
        probe.run_torch_probe_and_exit(settings, [], "gloo")

    output = capsys.readouterr().out
    assert "torch" in read_facts(output)
    (result,) = probe_job.check_network(settings, read_facts(output), probe_job.extract_error(output))
    assert result.status == FAILED
    assert "TFT_TRUST_LOCAL_USERS=on" in result.message


def test_rank_without_a_key_opens_no_port():
    with pytest.raises(SystemExit, match="TFT_KEY_FILE is not set"), rank.serve_store({"RANK": "0"}):
        pass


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


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("has_hooks", [False, True], ids=["plain", "under submit"])
def test_no_port_of_gpu_checks_torchrun_serves_an_ordinary_client(tmp_path, has_hooks):
    context = CheckContext(CheckRequest((), "cpu", tmp_path), Machine())
    command = script_checks._torchrun(context, "plain_train.py", tmp_path, f"--master-port={free_port()}")
    if has_hooks:
        command = script_checks._supervised(context, command, tmp_path)
    with script_checks._running(context, command, tmp_path):
        eventually(lambda: ScriptProgress(tmp_path).latest_step > 2, 120, "the script trains")
        torchrun = psutil.Process(int((tmp_path / "0.pid").read_text())).parent()
        sockets = [each for process in (torchrun, *torchrun.children(True)) for each in process.net_connections()]
        # A route serves this process, because it belongs to the same user.
        listeners = [each.laddr for each in sockets if each.status == "LISTEN" and each.laddr.ip != ROUTE_HOST]
        addresses = [f"{'127.0.0.1' if host in ('::', '0.0.0.0') else host}:{port}" for host, port in listeners]
        clients = [sys.executable, "tests/support/ordinary_clients.py", *addresses]
        output = subprocess.check_output(clients, cwd=REPOSITORY, text=True, timeout=110)
    assert addresses
    assert "served:" not in output
