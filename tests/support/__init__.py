"""Helpers and fixtures that several test files share."""

import pkgutil
import sys

# Show the compared values when an assertion in a helper fails. Ranks also import this package, and do not need pytest.
if pytest := sys.modules.get("pytest"):
    pytest.register_assert_rewrite(*(module.name for module in pkgutil.iter_modules(__path__, f"{__name__}.")))
