"""Patches that must be in place while torchtitan is imported."""

from __future__ import annotations

import contextlib
import sys
import types
from collections.abc import Iterator, Mapping
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from typing import Any

import torch

from launcher.train.runtime.device_checks import select_device


@contextlib.contextmanager
def stub_unused_packages() -> Iterator[None]:
    """Temporarily stub ``datasets`` and block boto3, to speed up imports.

    Works around: torchtitan 0.2.2 imports `datasets`, and therefore pandas, for its data loader, which takes a seventh
    of the import time. TensorBoard imports the S3 client, if installed, to support writing to S3.
    """
    datasets = types.ModuleType("datasets")
    vars(datasets).update(dict.fromkeys(["Dataset", "load_dataset", "split_dataset_by_node"], object))
    # None makes the import fail.
    with stub_modules({"datasets": datasets, "datasets.distributed": datasets, "boto3": None, "botocore": None}):
        yield


@contextlib.contextmanager
def stub_modules(stubs: Mapping[str, Any]) -> Iterator[None]:
    """Temporarily stub modules that are not loaded yet."""
    modules: dict[str, Any] = sys.modules
    names = stubs.keys() - modules.keys()
    modules.update({name: stubs[name] for name in names})
    try:
        yield
    finally:
        for name in names:
            del modules[name]


@contextlib.contextmanager
def skip_compile_on_cpu(device: str) -> Iterator[None]:
    """Temporarily disable ``torch.compile`` on CPU, where models are small.

    Works around: torchtitan 0.2.2 compiles attention functions at import time. That loads the compiler, which takes a
    quarter of the import time.
    """
    original = torch.compile
    if device == "cpu":
        torch.compile = lambda function, **options: function  # type: ignore[assignment]

    try:
        yield
    finally:
        torch.compile = original


def prepare_device(kind: str) -> None:
    """Select the device type for torchtitan 0.2.2. Call this before importing it."""
    select_device(kind)
    if kind == "cpu":
        torch._utils._get_available_device_type = lambda: "cpu"  # torchtitan 0.2.2 would default to "cuda".
        kernels = load_cpu_moe_kernels()
        sys.modules[kernels.__name__] = kernels


def load_cpu_moe_kernels() -> types.ModuleType:
    """Load a copy of torchtitan's MoE kernels that does not need triton.

    Works around: torchtitan 0.2.2 imports these kernels for every model, and they require triton. It includes a CPU
    implementation but does not use it.
    """
    package: Any = find_spec("torchtitan")
    (folder,) = package.submodule_search_locations
    kernels = types.ModuleType("torchtitan.models.moe.kernels")
    language = types.SimpleNamespace(constexpr=None)
    triton = types.SimpleNamespace(jit=lambda function: function, language=language)
    with stub_modules({"triton": triton, "triton.language": language}):
        SourceFileLoader(kernels.__name__, f"{folder}/models/moe/kernels.py").exec_module(kernels)
    vars(kernels)["fill_indices_wrapper"] = vars(kernels)["fill_indices_cpu"]
    return kernels
