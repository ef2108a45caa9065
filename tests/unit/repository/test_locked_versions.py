"""The installed packages are those of the lock file."""

from importlib.metadata import distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from launcher.lighthouse.server import TORCHFT_REQUIREMENT
from tests.support.paths import REPOSITORY

#: What no lock file can pin: the installer and this project. (torch itself pins CUDA's packages, and each
#: of its builds needs others.)
NOT_LOCKED = {"pip", "torchft-slurm-kit"}


def test_every_installed_package_has_the_version_of_the_lock_file() -> None:
    """Otherwise a new clone would get versions that were never tested."""
    lines = (REPOSITORY / "requirements.lock").read_text().splitlines()
    pins = [Requirement(line.partition("#")[0]) for line in lines if not line.startswith("#")]
    locked = {canonicalize_name(pin.name): pin for pin in pins if pin.marker is None or pin.marker.evaluate()}
    installed = {canonicalize_name(one.name): one.version for one in distributions()}

    wrong = {
        name: f"{version} is installed, the lock file says {locked.get(name, 'nothing')}"
        for name, version in installed.items()
        if name not in NOT_LOCKED
        and not name.startswith(("cuda-", "nvidia-"))
        and not (name in locked and locked[name].specifier.contains(version, prereleases=True))
    }

    assert not wrong
    assert {"torch", "torchft-nightly", "torchtitan"} <= installed.keys()


def test_the_control_part_alone_gets_the_same_torchft() -> None:
    assert f'"{TORCHFT_REQUIREMENT}"' in (REPOSITORY / "pyproject.toml").read_text()


def test_others_still_import_what_the_trainer_has_no_use_for() -> None:
    """Otherwise `stub_unused_packages` and `without_compiler` in launcher/train/trainer.py can go."""
    for package, file, text in (
        ("torchtitan", "hf_datasets/text_datasets.py", "from datasets import"),
        ("torchtitan", "models/attention.py", "ClassVar[Callable] = torch.compile("),
        ("tensorboard", "compat/tensorflow_stub/io/gfile.py", "import boto3"),
    ):
        path = distribution(package).locate_file(f"{package}/{file}")
        assert text in Path(str(path)).read_text()
