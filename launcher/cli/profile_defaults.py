"""Apply TFT_PROFILE in the commands that have no settings, so that they find the runs that the profile started."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from launcher.common.errors import UsageError

#: These commands resolve a profile themselves, or do not use the runs.
COMMANDS_WITHOUT_DEFAULTS = ("submit", "doctor", "gpu-check", "compare", "demo", "sandbox", "init")


def profile_defaults(command: str | None, env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the profile adds to ``env``."""
    profile = env.get("TFT_PROFILE")
    if not profile or command in COMMANDS_WITHOUT_DEFAULTS:
        return {}
    from launcher.config.setting_layers import read_profile  # Imported lazily, because it is slow to import.

    try:
        settings = read_profile(profile, env)
    except UsageError as error:
        print(f"warning: ignoring TFT_PROFILE={profile}: {error}", file=sys.stderr)
        return {}

    variables = {}
    if command != "run":  # The user's command would inherit them.
        variables.update(settings.variables)
    if "outputs" in settings.model_fields_set:
        variables["TFT_OUTPUTS"] = str(settings.outputs)
    if settings.lighthouse_host:
        variables["TFT_LIGHTHOUSE_HOST"] = settings.lighthouse_host
    return {name: text for name, text in variables.items() if name not in env}
