"""The network plugin that a site names in NCCL_NET_PLUGIN stays loaded after the warm-up's communicator has ended.

These tests call the plugin loader of the oldest and the latest supported NCCL, which needs no GPU.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from launcher.node.launch_spec import gpu_env_defaults
from tests.support.network import host_network
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

#: The NCCL of the oldest supported torch, and that of ``requirements.lock``.
OLDEST_NCCL = "nvidia-nccl-cu13==2.29.7"
LATEST_NCCL = re.search(r"(?m)^nvidia-nccl\S+", (REPOSITORY / "requirements.lock").read_text())[0]

#: A plugin with one device. It supports only the calls that the loader makes.
PLUGIN = """
static int ok(void) { return 0; }
static int devices(int *count) { *count = 1; return 0; }
static int properties(int device, char *out) { for (int i = 0; i < 64; i++) out[i] = 0; return 0; }
void *ncclNetPlugin_v11[22] = {"Fabric", ok, devices, properties, [20] = ok};
"""
#: Selects the network for one communicator, ends that communicator, and selects the network for a second one.
TWO_COMMUNICATORS = """
import ctypes, subprocess, sys
library = ctypes.CDLL(sys.argv[1])
symbols = map(str.split, subprocess.check_output(["nm", "--defined-only", sys.argv[1]], text=True).splitlines())
offsets = {name: int(address, 16) for address, _, name in symbols}
base = ctypes.cast(library.ncclGetVersion, ctypes.c_void_p).value - offsets["ncclGetVersion"]
initialize, finalize = (
    ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(base + offsets[name])
    for name in ("_Z11ncclNetInitP8ncclComm", "_Z15ncclNetFinalizeP8ncclComm")
)
warm_up, model = (ctypes.create_string_buffer(16 << 20) for _ in range(2))
assert (initialize(warm_up), finalize(warm_up), initialize(model)) == (0, 0, 0)
"""


@pytest.fixture(scope="module", params=[OLDEST_NCCL, LATEST_NCCL])
def libraries(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """A directory with NCCL and the plugin."""
    folder = tmp_path_factory.mktemp("nccl")
    with host_network():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", f"--target={folder}", request.param]
        subprocess.run(pip, timeout=500, check=True)
    compiler = ["gcc", "-shared", "-fPIC", "-o", folder / "libnccl-net-fabric.so", "-x", "c", "-"]
    subprocess.run(compiler, input=PLUGIN, text=True, timeout=60, check=True)
    return folder


def selected_networks(libraries: Path, variables: Mapping[str, str]) -> list[str]:
    site = {"NCCL_NET_PLUGIN": "fabric", "LD_LIBRARY_PATH": str(libraries), "NCCL_SOCKET_IFNAME": "lo"}
    env = {**site, **variables, "NCCL_DEBUG": "INFO", "PATH": "/usr/bin"}
    argv = [sys.executable, "-c", TWO_COMMUNICATORS, libraries / "nvidia/nccl/lib/libnccl.so.2"]
    return re.findall(r"Assigned NET plugin (\w+)", subprocess.check_output(argv, env=env, text=True, timeout=60))


def test_communicator_after_warm_up_uses_plugin_with_variables_of_ranks(libraries: Path) -> None:
    assert selected_networks(libraries, gpu_env_defaults({}, deterministic=False)) == ["Fabric", "Fabric"]


@pytest.mark.parametrize("libraries", [OLDEST_NCCL], indirect=True)
def test_upstream_nccl_still_falls_back_to_sockets_after_last_communicator_ends(libraries: Path) -> None:
    """If this fails, remove NCCL_NET_PLUGIN_REF_COUNT."""
    assert selected_networks(libraries, {}) == ["Fabric", "Socket"]
