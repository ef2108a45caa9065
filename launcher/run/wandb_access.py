"""Let a run's guardian and its resumes reach the W&B project that the run uses, although their shells differ.

The manifest stores the mode and the destination. The key comes from the environment or from `wandb login`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping

from launcher.run.wandb_run import has_stored_login, is_disabled, is_enabled, is_offline, server_url

#: The variables that select where a run appears on its server.
PROJECT_VARIABLES = ("WANDB_ENTITY", "WANDB_TEAM", "WANDB_PROJECT", "WANDB_RUN_GROUP")


def variables_to_record(env: Mapping[str, str], *, is_in_config: bool) -> dict[str, str]:
    """Return the value of `Manifest.wandb`. ``is_in_config`` is the value of ``metrics.enable_wandb``."""
    if is_disabled(env) or not (is_enabled(env) or is_in_config):
        return {}
    variables = project_variables(env)
    variables["WANDB_MODE"] = "offline" if is_offline(env) else "online"
    if url := _url_without_login(env):
        variables["WANDB_BASE_URL"] = url
    return variables


def variables_for_resume(recorded: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return the defaults with which a resume of the user's own run keeps using W&B."""
    if is_disabled(env):
        return {}
    variables = dict(recorded)
    if is_enabled(env):
        variables.pop("WANDB_MODE", None)
    if server_url(env):
        variables.pop("WANDB_BASE_URL", None)
    if env.get("WANDB_ENTITY"):
        variables.pop("WANDB_TEAM", None)  # It would take precedence.
    return variables


def variables_for_monitor(recorded: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which a monitor logs to the run's project."""
    variables = project_variables(recorded)
    # A key in the environment is never sent to a server that only the manifest names.
    has_own_choice = is_enabled(env) or is_disabled(env) or _has_key(env)
    if not has_own_choice:
        variables |= {name: recorded[name] for name in ("WANDB_MODE", "WANDB_BASE_URL") if name in recorded}
    return variables


def describe_conflict(recorded: Mapping[str, str], env: Mapping[str, str]) -> str | None:
    """Return any choice in ``env`` that keeps a monitor's data from the run's project."""
    if recorded and is_disabled(env):
        return "W&B disabled"
    if recorded.get("WANDB_MODE") != "online":
        return None
    if is_offline(env):
        return "W&B offline"
    if _url_without_login(env) != recorded.get("WANDB_BASE_URL", ""):
        return "another WANDB_BASE_URL"
    return None


def lacks_login(env: Mapping[str, str]) -> bool:
    if _has_key(env):
        return False
    is_online = is_enabled(env) and not is_offline(env)
    return is_online and not has_stored_login(env)


def login_command(env: Mapping[str, str]) -> str:
    """Return the command that stores a key. Without ``--relogin``, it would accept an exported key instead."""
    url = _url_without_login(env)
    return f"wandb login --relogin --host={shlex.quote(url)}" if url else "wandb login --relogin"


def missing_login_warning(env: Mapping[str, str]) -> str | None:
    if not lacks_login(env):
        return None
    return (
        "warning: this run uses W&B, but WANDB_API_KEY is not set and no login is stored. It trains without W&B's "
        f"charts and alerts until you run `{login_command(env)}`"
    )


def _has_key(env: Mapping[str, str]) -> bool:
    return bool(env.get("WANDB_API_KEY") or env.get("WANDB_IDENTITY_TOKEN_FILE"))


def project_variables(env: Mapping[str, str]) -> dict[str, str]:
    return {name: env[name] for name in PROJECT_VARIABLES if env.get(name)}


def _url_without_login(env: Mapping[str, str]) -> str:
    return re.sub(r"//[^/]*@", "//", server_url(env)).rstrip("/")
