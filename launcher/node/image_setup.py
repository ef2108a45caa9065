"""What runs first in an image of NVIDIA's, or in another one with torch: with the standard library alone.

::

    python -m launcher.node.image_setup setup              `make setup` does this in an image
    python -m launcher.node.image_setup MODULE WORDS…      runs a module, or says in one line what the image lacks
"""

import importlib.metadata
import os
import platform
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

#: Packages that ranks need, by their modules. (The others in requirements.txt are for the login node.)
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
#: Of these, only the version that requirements.txt names will do. Of the others, the image may have another one.
PINNED_PACKAGES = ("torchft-nightly", "torchtitan", "opentelemetry-sdk")
#: The release of torchtitan that works. NVIDIA's images from 26.07 on have ``0.2.2+git…``, a later state of it.
TORCHTITAN_VERSION = "0.2.2"
#: What is built for each other: the image keeps its own.
PRESERVED_PACKAGES = ("torch", "numpy", "triton")
#: The first version of torch with which this kit works, and the first one with which it does not, as in pyproject.toml.
TORCH_VERSION_RANGE = (2, 13), (2, 17)
#: An image with such a torch.
EXAMPLE_IMAGE = "nvcr.io#nvidia/pytorch:26.07-py3"


def missing_packages() -> list[str]:
    """Packages that this image lacks."""
    return [name for module, name in {"torch": "torch", **REQUIRED_PACKAGES}.items() if find_spec(module) is None]


def check_torch() -> None:
    """Refuse an image with a torch that does not fit: the ranks would fail with an error that does not say why."""
    version = installed_version("torch")
    first, too_new = TORCH_VERSION_RANGE
    if version and not first <= tuple(map(int, version.split(".")[:2])) < too_new:
        fail(
            f"this image has torch {version}, and this kit needs 2.13 to 2.16: choose another one, such as {EXAMPLE_IMAGE}"
        )


def exec_module(module: str, words: list[str]) -> None:
    """Run a module in place of this one."""
    check_torch()
    if names := missing_packages():
        fail(f"the image lacks {', '.join(names)}: run `make setup` in it (docs/containers.md)")
    if (version := installed_version("torchtitan")) != TORCHTITAN_VERSION:
        fail(
            f"the image has torchtitan {version}, and this kit needs {TORCHTITAN_VERSION}: run `make setup` in it "
            "(docs/containers.md)"
        )
    os.environ["PYTHONNOUSERSITE"] = "1"  # packages in the home folder are for the Python of the node
    os.execv(sys.executable, [sys.executable, "-m", module, *words])  # noqa: S606


def fail(why: str) -> NoReturn:
    """Another try would not help: the launcher knows that by the exit code."""
    print(f"error: {why}", file=sys.stderr)
    sys.exit(2)


# -- make setup ----------------------------------------------------------------------------------


def create_venv() -> None:
    """Make an environment beside that of the node. It has what this image lacks, and all else comes from the image."""
    if platform.machine() != "x86_64":
        fail(f"there is no torchft for the processors of this node ({platform.machine()}): take nodes with x86-64")
    if find_spec("torch") is None:
        fail(f"this image has no torch: choose another one, such as {EXAMPLE_IMAGE}")
    check_torch()

    folder = Path(f"{os.environ.get('TFT_ENV') or '.env'}-image")
    print(f"Installing in {folder} what this image lacks. Its own torch stays.", flush=True)

    # Many images have no package for `ensurepip`. Their own pip can be used from the environment.
    subprocess.run(
        [sys.executable, "-m", "venv", "--clear", "--without-pip", "--system-site-packages", str(folder)], check=True
    )

    kept = folder / "kept.txt"
    kept.write_text(
        "".join(f"{name}=={version}\n" for name in PRESERVED_PACKAGES if (version := installed_version(name)))
    )
    pip = [str(folder / "bin" / "python"), "-s", "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    # NVIDIA's images name in PIP_CONSTRAINT the version of each package that they have.
    env = {name: text for name, text in os.environ.items() if name != "PIP_CONSTRAINT"}
    done = subprocess.run(
        [*pip, "--constraint", str(kept), *requirements_to_install(Path("requirements.txt").read_text())], env=env
    )
    if done.returncode:
        sys.exit(done.returncode)

    print(f"All is installed in {folder}. Runs with this image use it by themselves.")


def requirements_to_install(requirements: str) -> list[str]:
    """What pip is to install, out of the lines of requirements.txt."""
    found = []
    for line in requirements.splitlines():
        name = re.split(r"[=<>]", line)[0].strip()
        if name in REQUIRED_PACKAGES.values():
            # For pip, 0.2.2+git… is 0.2.2, unless one writes three of these signs.
            exact = line.strip().replace("==", "===") if name in PINNED_PACKAGES else line.strip()
            found.append(name if installed_version(name) and name not in PINNED_PACKAGES else exact)
    return found


def installed_version(name: str) -> str:
    """Version of a package that is installed; empty: it is not."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return ""


if __name__ == "__main__":
    if sys.argv[1:] == ["setup"]:
        create_venv()
    else:
        exec_module(sys.argv[1], sys.argv[2:])
