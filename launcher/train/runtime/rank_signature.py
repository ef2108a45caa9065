"""Build a rank's signature (`launcher/common/protocol/signature.py`), and exit the rank if it differs from the run's.

Versions and modules are noted when they are imported, which is usually in the fork server. A rank that restarts from
that server still runs this code, whatever has happened to the files since.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import sys
from collections.abc import Callable
from pathlib import Path

from launcher.common.protocol import signature
from launcher.common.protocol.exit_causes import Cause, RankExit, format_reason
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.signature import Signature
from launcher.config.config_type import JobConfig

#: The distributions whose versions must be the same in all groups.
COMPARED_PACKAGES = ("torch", "torchft", "torchft-nightly", "torchtitan")
#: The sections of the trainers' configuration that must be the same in all groups.
COMPARED_SECTIONS = (
    "model", "training", "validation", "optimizer", "lr_scheduler", "parallelism", "compile", "quantize", "debug"
)  # fmt: skip
#: The part of a signature that depends on the node.
GPU_PART = "the GPU type"


def _package_versions() -> dict[str, str]:
    """Return the installed versions by package, so that a nightly build is compared with a release."""
    versions: dict[str, list[str]] = {}
    for name in COMPARED_PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            version = importlib.metadata.version(name)
            versions.setdefault(name.removesuffix("-nightly"), []).append(version)
    return {package: " and ".join(installed) for package, installed in versions.items()}


_imported_code = _package_versions()


def note_user_module(name: str) -> None:
    """Add the module ``name``, which was just imported, and the imported modules of its package to the signature.

    Modules of the launcher are in the run's copy, and those of torchtitan are covered by its version.
    """
    package = name.partition(".")[0]
    if package in ("launcher", "torchtitan"):
        return
    paths = {
        f"module {module_name}": path
        for module_name, module in [*sys.modules.items()]
        if module_name.partition(".")[0] == package and (path := getattr(module, "__file__", None))
    }
    _imported_code.update(signature.hash_files({part: paths[part] for part in sorted(paths.keys() - _imported_code)}))


def note_version(package: str, version: str) -> None:
    """Add the version of a package that was imported from outside the environment to the signature."""
    _imported_code.setdefault(package, version)


def code_signature() -> Signature:
    """Return the versions of the training packages and the hashes of the user's modules that this process imported."""
    return {**_imported_code}


def trainer_signature(config: JobConfig, data: int, sums: str, gpu: str, protocol: int) -> Signature:
    """Return the signature of one of the trainers' ranks.

    Args:
        data: Digest of the training data.
        sums: The dtype to which gradient sums are rounded.
        gpu: The description of the GPU, or "" on a CPU.
        protocol: Version of the protocol between replica groups.
    """
    return {
        **code_signature(),
        "the kit's protocol": str(protocol),
        "the training data": signature.hash_value(str(data).encode()),
        **{
            f"the [{name}] settings": signature.hash_value(repr(getattr(config, name)).encode())
            for name in COMPARED_SECTIONS
        },
        "--sums": sums,
        GPU_PART: gpu or "none",
    }


def require_run_signature(own: Signature, advice: Callable[[str], str], settings: RankSettings) -> None:
    """Raise RankExit if ``own`` differs from the run's signature, which the run's first rank stores.

    A group that differs only in its GPUs moves to another node. Any other difference is fatal.

    Args:
        advice: Takes the run's name, and returns how to continue the training with the changes.
    """
    if not settings.signature_file:
        return
    differences = signature.compare_with_run(
        Path(settings.signature_file), own, replica=settings.replica, num_groups=settings.num_groups
    )
    if differences.keys() == {GPU_PART}:
        problem = f"{differences[GPU_PART]} differs from the run's; request one type with --gpu-type or --constraint"
        raise RankExit(format_reason(Cause.UNFIT_NODE, problem), Cause.UNFIT_NODE)
    if differences:
        message = signature.describe_differences(differences, advice(settings.run_name))
        raise RankExit(f"error: {message}", Cause.MISMATCH)
