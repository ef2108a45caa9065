"""Entry point inside a container image that provides torch, such as NVIDIA's. It uses only the standard library.

::

    python -m launcher.node.image_setup setup             install missing packages (`make setup` in an image)
    python -m launcher.node.image_setup MODULE ARGS…      run a module, or report in one line what the image lacks
"""

import importlib.metadata
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

from launcher.common.package_copy import RUNNING_COPY, START_FILE
from launcher.common.torchft_builds import why_unavailable

#: Packages that the ranks need, by import name. The rest of requirements.txt is needed only on the login node.
REQUIRED_PACKAGES = {
    "torchft": "torchft-nightly",
    "torchtitan": "torchtitan",
    "grain": "grain",
    "safetensors": "safetensors",
    "huggingface_hub": "huggingface_hub",
    "wandb": "wandb",
    "opentelemetry": "opentelemetry-sdk",
    "typer": "typer",
    "psutil": "psutil",
    "pynvml": "nvidia-ml-py",
    "yaml": "pyyaml",
    "pydantic": "pydantic",
}
#: Packages that must match the version in requirements.txt. For the others, the image's version is acceptable.
PINNED_PACKAGES = ("torchft-nightly", "torchtitan", "opentelemetry-sdk")
#: The supported torchtitan release. NVIDIA's images since 26.07 contain ``0.2.2+git…``, which is a later commit.
TORCHTITAN_VERSION = "0.2.2"
#: Packages that are built against each other, so the image's versions must be kept.
PRESERVED_PACKAGES = ("torch", "numpy", "triton")
#: Supported torch versions, as in pyproject.toml. The lower bound is inclusive and the upper bound is exclusive.
TORCH_VERSION_RANGE = (2, 13), (2, 17)
#: An image with a supported torch version.
EXAMPLE_IMAGE = "nvcr.io#nvidia/pytorch:26.07-py3"


def missing_packages() -> list[str]:
    return [name for module, name in {"torch": "torch", **REQUIRED_PACKAGES}.items() if find_spec(module) is None]


def check_torch() -> None:
    """Reject an unsupported torch version, with which the ranks would fail obscurely."""
    version = installed_version("torch")
    first, too_new = TORCH_VERSION_RANGE
    if version and not first <= tuple(map(int, version.split(".")[:2])) < too_new:
        fail(
            f"this image has torch {version}, but the kit needs 2.13 to 2.16; use another image, such as "
            f"{EXAMPLE_IMAGE}"
        )


def exec_module(module: str, args: list[str]) -> None:
    """Check the image's packages, and replace this process with ``module``."""
    check_torch()
    if names := missing_packages():
        fail(f"the image lacks {', '.join(names)}: run `make setup` in it (docs/guides/containers.md)")
    if (version := installed_version("torchtitan")) != TORCHTITAN_VERSION:
        fail(
            f"the image has torchtitan {version}, but the kit needs {TORCHTITAN_VERSION}; run `make setup` in it "
            "(docs/guides/containers.md)"
        )
    os.environ["PYTHONNOUSERSITE"] = "1"  # the user's site-packages belong to the host's Python
    os.execv(sys.executable, [sys.executable, *start_arguments(module), *args])  # noqa: S606


def start_arguments(module: str) -> list[str]:
    """Return Python's arguments to run ``module`` from the run's copy or the clone."""
    return [str(RUNNING_COPY / START_FILE), module] if RUNNING_COPY else ["-m", module]


def fail(message: str) -> NoReturn:
    """Exit with code 2, which the launcher treats as fatal if the run has never trained."""
    print(f"error: {message}", file=sys.stderr)
    sys.exit(2)


# -- make setup ----------------------------------------------------------------------------------


def create_venv() -> None:
    """Recreate the virtual environment with the packages that the image lacks."""
    if problem := why_unavailable():
        fail(problem)
    if find_spec("torch") is None:
        fail(f"this image has no torch; use another image, such as {EXAMPLE_IMAGE}")
    check_torch()

    folder = Path(f"{os.environ.get('TFT_ENV') or '.env'}-image")
    print(f"Installing missing packages in {folder}. The image's torch is kept.", flush=True)

    # Many images lack `ensurepip`. The environment can use the image's pip instead.
    subprocess.run(
        [sys.executable, "-m", "venv", "--clear", "--without-pip", "--system-site-packages", str(folder)], check=True
    )

    constraints = folder / "kept.txt"
    constraints.write_text(
        "".join(f"{name}=={version}\n" for name in PRESERVED_PACKAGES if (version := installed_version(name)))
    )
    pip = [str(folder / "bin" / "python"), "-s", "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    # NVIDIA's images pin every installed package through PIP_CONSTRAINT.
    env = {name: value for name, value in os.environ.items() if name != "PIP_CONSTRAINT"}
    result = subprocess.run(
        [*pip, "--constraint", str(constraints), *requirements_to_install(Path("requirements.txt").read_text())],
        env=env,
    )
    if result.returncode:
        sys.exit(result.returncode)

    print(f"Everything is installed in {folder}. Runs with this image use it automatically.")


def requirements_to_install(requirements: str) -> list[str]:
    """Return the pip requirements of the ranks, given the text of ``requirements.txt``.

    An installed package that is not pinned is listed without a version, so that pip keeps it.
    """
    found = []
    for line in requirements.splitlines():
        requirement = line.partition("#")[0].strip()
        name = re.split(r"[=<>]", requirement)[0]
        if name in REQUIRED_PACKAGES.values():
            # pip accepts 0.2.2+git… for ==0.2.2, but not for ===0.2.2.
            exact = requirement.replace("==", "===") if name in PINNED_PACKAGES else requirement
            found.append(name if installed_version(name) and name not in PINNED_PACKAGES else exact)
    return found


def installed_version(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return ""


if __name__ == "__main__":
    if sys.argv[1:] == ["setup"]:
        create_venv()
    else:
        exec_module(sys.argv[1], sys.argv[2:])
