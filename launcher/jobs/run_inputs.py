"""Give a resume or a replay the modules and variables of its run.

Only the command line replaces either, and then as a whole. A shell that has been used for another experiment since
therefore changes nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from launcher.common.errors import UsageError
from launcher.common.files import exists_in_listing
from launcher.common.system import Echo
from launcher.config.run_record import resumed_settings
from launcher.config.setting_layers import Layers, merge_layers
from launcher.preflight.saved_run import SavedRun
from launcher.run.module_copies import find_edited_modules, stored_modules

#: These variables only select where the metrics go, so the shell and any profile may change them.
WANDB_PREFIX = "WANDB_"


def select_code_run(run: SavedRun, choice: str, env: Mapping[str, str], echo: Echo) -> str:
    """Return the `Settings.code_run` for continuing one of the user's own runs. ``choice`` is `Settings.code`."""
    if edited := ", ".join(find_edited_modules(run.files, env)):
        change = f"these modules changed since {run.name} copied them: {edited}"
        if not choice:
            raise UsageError(
                f"{change}. Add --code saved to continue with the run's copies, or --code current to train with the "
                "edited files"
            )
        used = "the edited files" if choice == "current" else f"the copies of {run.name}"
        echo(f"{change}. This run trains with {used} (--code {choice})")
    has_copies = bool(stored_modules(run.files))
    return str(run.files.path.absolute()) if has_copies and choice != "current" else ""


def select_variables(
    run: SavedRun, layers: Layers, env: Mapping[str, str], echo: Echo, *, is_local: bool
) -> dict[str, str]:
    """Return the `variables` for continuing one of the user's own runs, and report the differences."""
    requested = merge_layers(layers.profile, layers.run_file, layers.command_line).variables
    stored: dict[str, str] = resumed_settings(run.files).get("variables", {})
    if not stored and not exists_in_listing(run.files.record):  # The run's variables are unknown.
        return requested
    if layers.names_variables:
        if changes := _describe_changes(stored, requested):
            echo(f"the command line replaces the variables of {run.name}: {changes}")
        return requested

    # A run that moves between this machine and Slurm also needs the variables of its new place.
    has_moved = is_local != run.files.is_local
    variables = (requested if has_moved else {}) | stored
    offered = {name: env[name] for name in stored if name in env} | requested
    variables |= {name: text for name, text in offered.items() if name.startswith(WANDB_PREFIX)}
    if unused := sorted(name for name, text in offered.items() if variables.get(name) != text):
        echo(
            f"this run keeps the variables of {run.name}, although your shell or TFT_PROFILE has other values for "
            f"{', '.join(unused)}. To replace all of them, add --profile"
        )
    return variables


def _describe_changes(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """List only names, because a value from the shell may be a secret."""
    changes = {
        "removes": old.keys() - new.keys(),
        "adds": new.keys() - old.keys(),
        "changes": {name for name in old.keys() & new.keys() if old[name] != new[name]},
    }
    return "; ".join(f"it {verb} {', '.join(sorted(names))}" for verb, names in changes.items() if names)
