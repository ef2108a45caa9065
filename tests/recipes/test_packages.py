"""The recipes' packages are installed without their dependencies, so no installer has checked those."""

import sysconfig
from importlib.metadata import distributions

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from launcher.config import recipes
from launcher.preflight.packages import DISTRIBUTION_NAME

#: The requirements of torchtitan that configs/recipes/requirements.txt omits, and httpx, which it never imports.
OMITTED = {"attn-gym", "torch-checkpointing", "httpx"}
#: The packages for which torchtitan pins another version than the one that these tests use.
OTHER_VERSIONS = {"grain", "pyarrow", "renderers", "spmd-types", "torch-remat"}


def unconditional(texts):
    parsed = map(Requirement, texts or ())
    return [each for each in parsed if not each.marker or each.marker.evaluate({"extra": ""})]


def packages_of_the_kit():
    """Return the versions of the kit's direct and indirect dependencies, without those of the tests."""
    versions = {}
    pending = [DISTRIBUTION_NAME]
    while pending:
        name = canonicalize_name(pending.pop())
        if name not in versions:
            (package, *_) = distributions(name=name, path=[sysconfig.get_path("purelib")])
            versions[name] = package.version
            pending += [each.name for each in unconditional(package.requires)]
    return versions


def test_requirements_of_the_recipes_packages_are_met_except_for_the_known_ones():
    packages = list(distributions(path=[str(recipes.TORCHTITAN_DIR)]))
    versions = packages_of_the_kit() | {canonicalize_name(package.name): package.version for package in packages}
    required = [
        (canonicalize_name(each.name), each) for package in packages for each in unconditional(package.requires)
    ]

    assert {name for name, _ in required if name not in versions} <= OMITTED
    unmet = {name for name, each in required if name in versions and versions[name] not in each.specifier}
    assert unmet - OMITTED == OTHER_VERSIONS
